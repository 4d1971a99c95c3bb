"""The tier lists name tests that exist. A stale name would silently take Spark out of `make test`."""

from pathlib import Path

import pytest
from tiers import FAST_WITH_JAVA, LONG, ON_BOTH_CLIENTS, SLOW


@pytest.mark.parametrize("name", [*FAST_WITH_JAVA, *LONG, *ON_BOTH_CLIENTS, *SLOW])
def test_a_listed_test_exists(name):
    file, _, function = name.partition("::")
    source = (Path(__file__).parents[1] / file).read_text(encoding="utf-8")
    assert (f"def {function}(" if function else "def test_") in source
