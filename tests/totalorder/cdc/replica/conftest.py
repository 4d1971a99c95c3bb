"""A PostgreSQL server for these tests, and empty targets of both kinds."""

import sqlite3
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path

import pytest

from totalorder.demo.cdc.postgres import Postgres
from totalorder.local.processes import Processes


@pytest.fixture(scope="session")
def postgres() -> Iterator[Postgres]:
    with Processes("totalorder.demo.cdc.worker") as processes, Postgres(processes) as server:
        server.create("target")
        yield server


@pytest.fixture(params=["sqlite", pytest.param("postgresql", marks=pytest.mark.slow)])
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture
def new_target(request: pytest.FixtureRequest, kind: str, tmp_path: Path) -> Callable[[str], str]:
    """`new_target(schema)` runs these statements in an empty database, and returns its URL."""

    def make(schema: str) -> str:
        if kind == "postgresql":
            server = request.getfixturevalue("postgres")
            server.sql("target", f"DROP SCHEMA public CASCADE; CREATE SCHEMA public; {schema}")
            return server.url("target")
        with closing(sqlite3.connect(tmp_path / "target.db")) as connection:
            connection.executescript(schema)
        return f"sqlite:///{tmp_path / 'target.db'}"

    return make
