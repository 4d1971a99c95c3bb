"""The performance pages describe the same method as the benchmarks that generate their tables."""

from pathlib import Path

import pytest

from totalorder.bench.figures import page as figures
from totalorder.bench.order import page as order
from totalorder.bench.partitions import page as partitions

PAGES = Path(__file__).parents[2] / "docs" / "performance"
SECTIONS = {
    "figures.md": [figures._HEAD, figures._SIZE, figures._LIVE, figures._BANDWIDTH],
    "order.md": [order._HEAD, *order._TITLES.values()],
    "partitions.md": [partitions._HEAD, partitions._MEMORY],
}


@pytest.mark.parametrize("name", SECTIONS)
def test_the_page_contains_the_generated_text(name):
    text = (PAGES / name).read_text(encoding="utf-8")
    for section in SECTIONS[name]:
        assert section in text
