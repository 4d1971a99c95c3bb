"""The filter language, compared with SQLite, and its limits."""

import json
import sqlite3
from contextlib import closing, suppress

import pytest
from hypothesis import given, settings, strategies as st

from totalorder.errors import SettingsError
from totalorder.subscriber.filters import Filter


def matches(text, value=None, *, key=None, headers=(), topic="orders"):
    data = value if value is None or isinstance(value, bytes) else json.dumps(value).encode()
    return Filter.parse(text).matches(topic=topic, key=key, value=data, headers=headers)


NUMBERS, WORDS = st.sampled_from([-2, 0, 1, 1.5, 3]), st.sampled_from(["", "EU", "eu", "it's", "é"])


def comparisons(field, values):
    literals = values.map(lambda v: "'{}'".format(v.replace("'", "''")) if isinstance(v, str) else str(v))
    symbols = st.sampled_from(["=", "<>", "!=", "<", "<=", ">", ">="])
    lists = st.lists(literals, min_size=1, max_size=3).map(", ".join)
    return st.one_of(
        st.builds(f"{field} {{}} {{}}".format, symbols, literals),
        st.builds(f"{{}} {{}} {field}".format, literals, symbols),
        st.builds(f"{field} {{}} ({{}})".format, st.sampled_from(["IN", "NOT IN"]), lists),
        st.sampled_from([f"{field} IS NULL", f"{field} IS NOT NULL"]),
    )


CONDITIONS = st.recursive(
    comparisons("amount", NUMBERS) | comparisons("region", WORDS),
    lambda inner: (
        st.builds("{} {} {}".format, inner, st.sampled_from(["AND", "OR"]), inner)
        | st.builds("({} {} {})".format, inner, st.sampled_from(["and", "or"]), inner)
        | inner.map("NOT {}".format)
    ),
    max_leaves=6,
)


@pytest.mark.slow
@settings(max_examples=300)
@given(CONDITIONS, st.none() | NUMBERS, st.none() | WORDS)
def test_a_filter_and_its_canonical_text_agree_with_sqlite(text, amount, region):
    with closing(sqlite3.connect(":memory:")) as database:
        query = f"SELECT count(*) FROM (SELECT ? AS amount, ? AS region) WHERE {text}"
        expected = bool(database.execute(query, (amount, region)).fetchone()[0])
    parsed = Filter.parse(text)
    assert matches(text, {"amount": amount, "region": region}) is expected
    assert matches(parsed.text, {"amount": amount, "region": region}) is expected
    assert Filter.parse(parsed.text) == parsed


@pytest.mark.parametrize(
    ("text", "event"),
    [
        ("a.b.c.d.e.f = 1", {"value": {"a": {"b": {"c": {"d": {"e": {"f": 1}}}}}}}),
        ('"unit price" = 2 AND "a""b" = 3 AND "in" = 4', {"value": {"unit price": 2, 'a"b': 3, "in": 4}}),
        (
            "order = 1 AND from = 'x' AND date = '2026' AND end = 2",
            {"value": {"order": 1, "from": "x", "date": "2026", "end": 2}},
        ),
        ("Amount = 1 AND amount IS NULL", {"value": {"Amount": 1}}),
        ("paid = TRUE AND id = 9007199254740993", {"value": {"paid": True, "id": 9007199254740993}}),
        ("path = 'a\\b'", {"value": {"path": "a\\b"}}),
        ("_value > 20", {"value": 21}),
        ("_value._key = 1 AND _key = 'k'", {"value": {"_key": 1}, "key": b"k"}),
        ("_topic = 'orders' AND _key IS NULL", {"key": b"\xff"}),
        ("_headers.\"a-b\" = 'last'", {"headers": [("a-b", b"first"), ("a-b", b"last")]}),
    ],
)
def test_field_conditions_match_and_their_negations_do_not(text, event):
    assert matches(text, **event)
    assert matches(Filter.parse(text).text, **event)
    assert not matches(f"NOT ({text})", **event)


@pytest.mark.parametrize(
    "value",
    [
        None,
        b"",
        b"\xff",
        b"[" * 100_000,
        b'{"a": NaN}',
        b'{"a": 1' + b"0" * 5_000 + b"}",
        [1],
        {"a": "1"},
        {"a": True},
        {"a": [1]},
    ],
    ids=lambda value: repr(value)[:16],
)
def test_an_unreadable_or_mistyped_field_matches_neither_a_condition_nor_its_negation(value):
    assert not any(matches(text, value) for text in ("a = 1", "NOT a = 1", "a IN (1)", "a NOT IN (1)"))


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "it is empty"),
        (7, "expected text"),
        ("a = '\ud800'", "not valid Unicode"),
        ("a >", "syntax error"),
        ("a = 1 b = 2", "syntax error"),
        ("a = 'x", "not closed"),
        ("a = 1; DROP TABLE b", "';' at column 6 is not supported"),
        ("lower(a) = 'x'", "'lower' at column 1 is not supported"),
        ("a + 1 = 2", "'\\+' at column 3 is not supported"),
        ("a IN (SELECT 1)", "Invalid filter"),
        ("a IN ()", "is not a comparison"),
        ("a", "is not a comparison"),
        ("1 = 1", "expected a field name"),
        ('region = "EU"', "single quotes"),
        ("a = NULL", "Use IS NULL"),
        ("a = 1e999", "expected text, a number"),
        ("_key = 1", "always text"),
        ("_headers = 'x'", "is not a field"),
        ("a IN (1, 'x')", "mixes types"),
        (f"a = '{'é' * 510}'", "1,026 bytes"),
        (" OR ".join(["a = 1"] * 33), "more than 32 terms"),
        ("(" * 13 + "a = 1" + ")" * 13, "more than 12 deep"),
        ("NOT " * 250 + "a = 1", "Invalid filter"),
    ],
    ids=lambda value: ascii(value)[:24],
)
def test_a_bad_filter_is_refused_with_the_reason(text, reason):
    with pytest.raises(SettingsError, match=reason):
        Filter.parse(text)


def test_filters_at_the_limits_are_accepted():
    assert matches(" OR ".join(f"a = {n}" for n in range(32)), {"a": 31})
    assert matches("(" * 12 + "a = 1" + ")" * 12, {"a": 1})


TOKENS = """a "b" ( ) , . - AND OR NOT IN IS NULL TRUE = < 1 1e 'x' end"""


@settings(max_examples=500)
@given(st.lists(st.sampled_from(TOKENS.split()), max_size=8))
def test_any_sequence_of_tokens_is_evaluated_or_refused(tokens):
    with suppress(SettingsError):
        assert matches(" ".join(tokens), {"a": 1}) in (True, False)


def test_a_combined_filter_cannot_be_wider_than_either_part():
    allowed, wanted = Filter.parse("region = 'EU'"), Filter.parse("a = 1 OR region = 'US'")
    both = Filter.parse((allowed & wanted).text)
    assert both == wanted & allowed
    assert both.implies(allowed)
    assert not wanted.implies(allowed)
    assert not matches(both.text, {"a": 1, "region": "US"})
    assert matches(both.text, {"a": 1, "region": "EU"})
