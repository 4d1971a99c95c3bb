"""Shortened lists of names, and spelling suggestions."""

import pytest

from totalorder.common.text import did_you_mean, few


@pytest.mark.parametrize(
    ("count", "told"),
    [(0, ""), (1, "t0"), (3, "t0, t1, t2"), (4, "t0, t1, t2 and 1 more"), (2003, "t0, t1, t2 and 2,000 more")],
)
def test_long_name_lists_are_abbreviated(count: int, told: str) -> None:
    assert few([f"t{at}" for at in range(count)], 3) == told


def test_only_similar_names_are_suggested() -> None:
    assert did_you_mean("ordres", ["payments", "orders"]) == "Did you mean 'orders'? "
    assert did_you_mean("ordres", ["payments"]) == did_you_mean("ordres", []) == ""
