"""The pytest fixture `memory_domain`. Load it with `pytest_plugins = ["totalorder.testing.plugin"]`.

It has no entry point, because pytest would then rewrite the assertions of the whole library in every user's tests.
"""

from collections.abc import Iterator

import pytest

from totalorder.testing.domain import MemoryDomain


@pytest.fixture
def memory_domain() -> Iterator[MemoryDomain]:
    """An open MemoryDomain named "test". Its topics are created when they are first used."""
    with MemoryDomain(domain="test") as domain:
        yield domain
