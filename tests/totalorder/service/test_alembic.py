"""Alembic's autogenerate leaves a service's own tables alone."""

import os
import subprocess
import sys
import tomllib
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext
from services.databases import sql
from services.running import Base, service_of

from totalorder.alembic import PLUGIN, _discard_operations

ENV = """
import logging
import sqlalchemy as sa
from alembic import context

logging.basicConfig(level="INFO")
metadata = sa.MetaData()
with sa.create_engine({url!r}).connect() as connection:
    metadata.reflect(connection, only=["accounts", "totalorder_positions"])
    context.configure(connection, target_metadata=metadata)
    context.run_migrations()
"""


@pytest.fixture
def used(domain, url):
    """A replica's database, with a table that the models no longer have."""
    domain.run_until_idle(service_of(domain, url, outputs=["out"]).run)
    sql(url, "CREATE TABLE obsolete (id INTEGER)")
    return url


@pytest.mark.parametrize("first", ["alembic", "totalorder.alembic"])
def test_the_entry_point_needs_no_setting(first, used, tmp_path, pytestconfig):
    project = tomllib.loads((pytestconfig.rootpath / "pyproject.toml").read_text())["project"]
    [(name, target)] = project["entry-points"]["alembic.plugins"].items()
    installed = tmp_path / "totalorder-0.dist-info"  # it hides the real one, which may be older than pyproject.toml
    installed.mkdir()
    (installed / "METADATA").write_text("Name: totalorder\nVersion: 0\n")
    (installed / "entry_points.txt").write_text(f"[alembic.plugins]\n{name} = {target}\n")
    (tmp_path / "alembic.ini").write_text("[alembic]\nscript_location = .\n")
    (tmp_path / "env.py").write_text(ENV.format(url=used))

    command = [sys.executable, "-c", f"import {first}, alembic.config; alembic.config.main(['check'])"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    ended = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "Detected removed table 'obsolete'" in ended.stderr
    assert "totalorder_" not in ended.stdout + ended.stderr


def test_the_first_releases_with_plugins_iterate_over_the_entry_point():
    assert list(PLUGIN) == [PLUGIN]


def test_an_older_release_discards_the_operations_afterwards(used):
    options = {"autogenerate_plugins": ["alembic.autogenerate.*", "~alembic.autogenerate.totalorder"]}
    with sa.create_engine(used, poolclass=sa.NullPool).connect() as connection:
        operations = produce_migrations(MigrationContext.configure(connection, opts=options), Base.metadata).upgrade_ops
    assert {"remove_table", "remove_index"} == {kind for kind, _ in operations.as_diffs()}

    _discard_operations(SimpleNamespace(sorted_tables=Base.metadata.sorted_tables), operations, {None})
    assert [(kind, item.name) for kind, item in operations.as_diffs()] == [("remove_table", "obsolete")]
