"""Rows that come once more: the same row is dropped, another row under the same key is a contradiction. Pure."""

from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from totalorder.errors import Contradiction
from totalorder.sinks.schema import TABLES


def unseen(table: str, known: pa.Table, incoming: pa.Table) -> pa.Table:
    """Those rows of `incoming` whose key is not in `known`, of each key the first.

    Contradiction when two rows of one key differ in more than how they arrived (`Table.arrival`): `known` need not have
    the columns of that.
    """
    rows, places, repeated = _by_key(table, known, incoming)
    for name in rows.column_names:
        if (differing := np.flatnonzero(repeated & ~_same_as_before(rows.column(name)))).size:
            raise _contradiction(table, rows, name, int(differing[0]))
    return _taken(incoming, places[~repeated])


def unseen_and_contrary(table: str, known: pa.Table, incoming: pa.Table) -> tuple[pa.Table, pa.Table]:
    """As `unseen`, of what anybody may write: nothing is raised, and the rows that differ from the first of their key
    are given too.
    """
    rows, places, repeated = _by_key(table, known, incoming)
    firsts = rows.take(pa.array(np.flatnonzero(~repeated)[np.cumsum(~repeated) - 1]))
    same = np.logical_and.reduce([_same(_flat(rows[name]), _flat(firsts[name])) for name in rows.column_names])
    return _taken(incoming, places[~repeated]), _taken(incoming, places[~same])


def _by_key(
    table: str, known: pa.Table, incoming: pa.Table
) -> tuple[pa.Table, npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
    """The compared columns of both, sorted by key; each row's place in `incoming`, negative for a known one; and
    whether its key is that of the row before.
    """
    described = TABLES[table]
    compared = incoming.select(described.compared)
    both = pa.concat_tables([known.select(described.compared).cast(compared.schema), compared])
    order = pc.sort_indices(both, sort_keys=[(name, "ascending") for name in described.key])
    rows = both.take(order)
    repeated = np.logical_and.reduce([_same_as_before(rows.column(name)) for name in described.key])
    return rows, order.to_numpy().astype(np.int64) - len(known), repeated


def _taken(incoming: pa.Table, places: npt.NDArray[np.int64]) -> pa.Table:
    return incoming.take(pa.array(np.sort(places[places >= 0])))


def _same_as_before(column: pa.ChunkedArray) -> npt.NDArray[np.bool_]:
    """Whether each value equals the one in the row before; false for the first."""
    values = _flat(column)
    return np.concatenate([np.zeros(min(1, len(values)), dtype=np.bool_), _same(values[1:], values[:-1])])


def _same(these: pa.Array, those: pa.Array) -> npt.NDArray[np.bool_]:
    both_null = pc.and_(pc.is_null(these), pc.is_null(those))
    same = pc.or_(pc.fill_null(pc.equal(these, those), False), both_null)
    return np.asarray(same.to_numpy(zero_copy_only=False), dtype=np.bool_)


def _flat(column: pa.ChunkedArray) -> pa.Array:
    """Lists and maps as texts, which Arrow can compare; repetitions are few."""
    if pa.types.is_nested(column.type):
        return pa.array([None if value is None else repr(value) for value in column.to_pylist()], pa.string())
    return column.combine_chunks()


def _contradiction(table: str, rows: pa.Table, name: str, at: int) -> Contradiction:
    key = {part: rows.column(part)[at].as_py() for part in TABLES[table].key}
    first, second = (_short(rows.column(name)[row].as_py()) for row in (at - 1, at))
    place = ", ".join(f"{part} {value}" for part, value in key.items())
    return Contradiction(
        f"{table}: what Kafka has for {place} differs in {name}: {first} before, {second} now",
        remedy="Two wrote to the domain's topics, or one wrote what it must not; the tables keep what came first",
    )


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."
