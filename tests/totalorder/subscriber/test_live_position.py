"""LivePosition as a value: its text, its comparisons and its checksum."""

import pickle

import pytest

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.limits import MAX_COUNT, MAX_CUT_SOURCES, MAX_TIME_MS
from totalorder.sequencer.wire.slices.records import MAX_OFFSET, topic_ref
from totalorder.subscriber import LivePosition, Position, parse_position
from totalorder.subscriber.live_position import MAX_DOMAIN_CHARS, UNBOUNDED, RecordRef, Window, fold, scope_of

ORIGIN = Position("shop", "log", 0)
STORED = {
    "shop/log/42~1e~19b7c3a2f10.-1.2.0.3e8~00000000000000ab.0.3e8~9.3.0000000c.deadbeef": (
        "e",
        (0x19B7C3A2F10, -1, 2, 0, 1000),
        (0xAB, 0, 1000),
        (9, 3, 12, 0xDEADBEEF),
    ),
    "shop/log/42~1k~5.6.2.1.7~00000000000000ab.1.7": ("k", (5, 6, 2, 1, 7), (0xAB, 1, 7), None),
    "shop/log/42~1s~5~00000000000000ab.1.7": ("s", (5,), (0xAB, 1, 7), None),
    "shop/log/42~1b~0~00000000000000ab.1.7": ("b", (0,), (0xAB, 1, 7), None),
    "shop/log/42~1p~6~00000000000000ab.1.7~4.0.0000000c.00000000": ("p", (6,), (0xAB, 1, 7), (4, 0, 12, 0)),
    "shop/log/42~1f~6": ("f", (6,), None, None),
}
"""Texts of version 1. Applications have stored such texts, so these lines never change."""
LIVE = next(iter(STORED))


def at(kind, g, key, *, topic=1, span=5):
    record = None if kind == "f" else RecordRef(topic, 0, key[-1])
    return LivePosition(ORIGIN.at(g), kind, key, record, Window(span, 1, 0, 0) if kind in "ep" else None)


@pytest.mark.parametrize("text", STORED)
def test_stored_text_keeps_its_meaning(text):
    position = parse_position(text)
    assert (position.confirmed, position.kind, position.key, position.record, position.window) == (42, *STORED[text])
    assert str(position) == str(pickle.loads(pickle.dumps(position))) == text


def test_stored_hashes_never_change():
    assert topic_ref("0b428b26-5f1c-4c0e-9d3a-7e1f2a6b8c90") == 5855801268089211859
    assert (scope_of(frozenset({"orders", "payments"}), None), scope_of(frozenset(), "a.*")) == (3791318147, 1086063001)
    assert fold(fold(0, 0xAB, 1, 7, 99), 0xCD, 0, 1 << 40, 5) == 705798345


def test_longest_text_fits_the_position_table():
    origin = Position("d" * MAX_DOMAIN_CHARS, "0b428b26-5f1c-4c0e-9d3a-7e1f2a6b8c90", MAX_COUNT)
    key = (MAX_TIME_MS, -(1 << 63), MAX_CUT_SOURCES, MAX_CUT_SOURCES, MAX_OFFSET)
    longest = LivePosition(origin, "e", key, RecordRef(1, *key[3:]), Window(UNBOUNDED, UNBOUNDED, 0, 0))
    assert len(str(longest)) <= 300
    assert parse_position(str(longest)).key == key
    with pytest.raises(SettingsError, match="more than 100 characters"):
        LivePosition(Position("d" * 100 + ".e", "log", 0), "f", (0,))


@pytest.mark.parametrize(
    "text",
    [
        *(LIVE[:end] for end in range(len("shop/log/42~"), len(LIVE))),
        *(LIVE + " ", LIVE.upper(), LIVE.replace("~1e", "~1k"), LIVE.replace(".3.", ".0."), LIVE.replace("~1e", "~0e")),
        *("shop/log/42~1p~6", "shop/log/42~1k~5~00000000000000ab.1.7", "shop/42~1f~6", "~" * 10_000, None),
    ],
)
def test_truncated_or_damaged_text_is_refused(text):
    with pytest.raises(SettingsError, match=r"Invalid (live )?position"):
        parse_position(text)


def test_errors_name_a_later_version_and_the_right_parser():
    with pytest.raises(SettingsError, match=r"has version 2(.|\n)*Upgrade"):
        parse_position("shop/log/42~2 anything")
    with pytest.raises(SettingsError, match="parse_position"):
        Position.parse(LIVE)
    assert parse_position("shop/log/42") == ORIGIN.at(42)


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (at("e", 9, (5, 1, 0, 0, 3)), at("e", 2, (5, 1, 1, 0, 0), topic=2)),
        (at("e", 9, (5, 9, 0, 0, 3)), at("k", 10, (6, 1, 1, 0, 0), topic=2)),
        (at("s", 12, (5,)), at("e", 9, (6, 1, 1, 0, 0), topic=2)),
        (at("e", 9, (5, 1, 0, 0, 3)), at("b", 11, (5, 1, 0, 0, 3), topic=2)),
        (at("b", 9, (0,)), at("e", 9, (5, 1, 1, 0, 0), topic=2)),
        (at("e", 9, (5, 1, 0, 0, 3)), at("b", 15, (0,), topic=2)),
        (at("e", 9, (5, 1, 0, 0, 3)), at("p", 2, (6,))),
        (at("p", 9, (6,)), at("e", 2, (6, -1, 0, 0, 0))),
        (at("p", 9, (6,)), at("p", 2, (7,))),
        (at("k", 9, (5, 1, 0, 0, 3)), at("f", 9, (0,))),
        (ORIGIN.at(9), at("e", 9, (5, 1, 0, 0, 3))),
        (at("e", 9, (5, 1, 0, 0, 3)), ORIGIN.at(15)),
        (at("b", 9, (0,)), ORIGIN.at(10)),
    ],
)
def test_comparison_operators_agree_on_ordered_positions(first, second):
    assert (first < second, first <= second, second > first, second >= first, first != second) == (True,) * 5
    assert (second < first, second <= first, first > second, first >= second) == (False,) * 4


@pytest.mark.parametrize(
    "other", [ORIGIN.at(10), ORIGIN.at(14), at("b", 14, (0,), topic=2), at("s", 10, (5,), topic=2)]
)
def test_order_that_only_the_stamp_can_decide_is_never_guessed(other):
    live = at("e", 9, (5, 1, 0, 0, 3))
    assert live.compare(other) is None
    assert live != other
    with pytest.raises(SettingsError, match="only that stamp can decide"):
        sorted([other, live])


def test_positions_of_one_event_are_equal_however_it_was_delivered():
    assert len({at("e", 9, (5, 1, 0, 0, 3)), at("e", 2, (5, 1, 0, 0, 3)), at("b", 11, (3,))}) == 1


def test_positions_of_different_orders_do_not_compare():
    other = parse_position(LIVE.replace("/log/", "/new/"))
    assert other != parse_position(LIVE)
    with pytest.raises(SettingsError, match="another incarnation"):
        other.compare(parse_position(LIVE))
