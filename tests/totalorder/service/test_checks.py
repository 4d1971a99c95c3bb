"""A CHECK is evaluated in memory only if its meaning is certain."""

import operator
from decimal import Decimal

import pytest
import sqlalchemy as sa
from services.running import model_with

from totalorder.service.rows.checks import Comparison, comparisons_in
from totalorder.service.rows.groups import is_in
from totalorder.service.rows.tables import Table

COLUMNS = {"n": sa.Integer, "m": sa.Integer, "price": sa.Numeric(6, 2), "word": sa.String(9), "day": sa.Date}
FIELDS = Table(model_with(**{name: sa.Column(kind) for name, kind in COLUMNS.items()})).by_name


@pytest.mark.parametrize(
    ("printed", "declared", "expected"),
    [
        ("(n >= '-5'::integer)", "n>=-5", ("n", False, operator.ge, None, -5)),
        ("(price > (0)::numeric)", "price > 0", ("price", False, operator.gt, None, 0)),
        ("(price < 1.5)", '"price" < 1.5', ("price", False, operator.lt, None, Decimal("1.5"))),
        ("(n <> m)", "n != m", ("n", False, operator.ne, "m", None)),
        ("(length((word)::text) > 0)", "char_length(word) > 0", ("word", True, operator.gt, None, 0)),
        ("((word)::text <> ''::text)", "word <> ''", ("word", False, operator.ne, None, "")),
        ("(n = ANY (ARRAY['-1'::integer, 1]))", "n in (-1, 1)", ("n", False, is_in, None, (-1, 1))),
        (
            "((word)::text = ANY ((ARRAY['a'::character varying, 'B'::character varying])::text[]))",
            "word IN ('a','B')",
            ("word", False, is_in, None, ("a", "B")),
        ),
    ],
)
def test_a_check_has_one_meaning_in_the_catalog_and_in_a_model(printed, declared, expected):
    assert comparisons_in(printed, FIELDS) == comparisons_in(declared, FIELDS) == [Comparison(*expected)]


@pytest.mark.parametrize(
    "sql",
    [
        "((n > 0) OR (m > 0))",
        "((n > 0) AND (NOT (m > 0)))",
        "((n > 0) = (m > 0))",
        "(abs(n) > 0)",
        "((n - m) > 0)",
        "((price)::integer > 0)",
        "((n)::text = '5'::text)",
        "((n)::text < (m)::text)",
        "(length((n)::text) > 1)",
        "(price > (5)::numeric(3))",
        "((word)::text > 'a'::text)",
        "((word)::character varying(1) = 'a'::text)",
        "((word)::text = 'a AND n > 0 AND word = b'::text)",
        "((word)::text = '(a)'::text)",
        "(day > CURRENT_DATE)",
        "(n <> ALL (ARRAY[1, 2]))",
        "(n = ANY (ARRAY[1, NULL::integer]))",
        "(other > 0)",
    ],
)
def test_any_other_check_is_left_to_the_database(sql):
    assert comparisons_in(sql, FIELDS) is None
