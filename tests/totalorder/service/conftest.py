from contextlib import ExitStack

import pytest
from services.databases import Databases

from totalorder.testing import MemoryDomain


@pytest.fixture(scope="package")
def databases(tmp_path_factory):
    with ExitStack() as stack:
        yield Databases(stack, tmp_path_factory.mktemp("databases"))


@pytest.fixture
def url(request, databases):
    return databases.new(getattr(request, "param", "sqlite"))


@pytest.fixture
def domain():
    with MemoryDomain(domain="shop", raise_errors=False) as domain:
        yield domain
