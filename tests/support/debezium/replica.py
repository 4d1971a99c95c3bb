"""Changes as the assembler delivers them, and a writer that applies them to a target."""

from contextlib import contextmanager

import pytest

from totalorder.cdc import Change, Transaction
from totalorder.cdc.replica.database import choose_tables, connected
from totalorder.cdc.replica.writer import Writer

only_postgresql = pytest.mark.parametrize("kind", [pytest.param("postgresql", marks=pytest.mark.slow)])


def insert(table, **row):
    return Change(f"public.{table}", "insert", {"id": row["id"]} if "id" in row else None, None, row)


def update(table, key, **row):
    return Change(f"public.{table}", "update", {"id": key}, None, {"id": key, **row})


def delete(table, key):
    return Change(f"public.{table}", "delete", {"id": key}, {"id": key}, None)


def truncate(table):
    return Change(f"public.{table}", "truncate", None, None, None)


class Replica:
    def __init__(self, target, **options):
        self.target = target
        self.tables, problems = choose_tables(target)
        assert not problems
        target.prepare()
        self.writer, self._count = Writer(target, self.tables, **options), 0

    def commit(self, *transactions, is_snapshot=False):
        """Applies lists of changes in one commit. The transactions are named shop:1, shop:2 and so on."""
        numbered = list(enumerate(transactions, self._count + 1))
        self._count += len(numbered)
        whole = [Transaction(f"shop:{n}", "shop", n, 0, changes, is_snapshot) for n, changes in numbered]
        self.writer.commit(whole, lambda _connection: None)

    def run(self, *statements):
        with self.target.connection.begin():
            for statement in statements:
                self.target.run(statement)

    def rows(self, table, columns="*"):
        with self.target.connection.begin():
            return sorted(map(tuple, self.target.run(f"SELECT {columns} FROM {table}")), key=repr)


@contextmanager
def replica_at(url, *, foreign_keys=True, **options):
    with connected(url, foreign_keys=foreign_keys) as target:
        yield Replica(target, **options)


def check_target(url, tables=()):
    """Return the names of a target's tables, parents first, and its problems."""
    with connected(url) as target:
        chosen, problems = choose_tables(target, tables)
    return list(chosen), problems
