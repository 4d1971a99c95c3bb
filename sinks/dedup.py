"""Removes duplicate rows. Two different rows with the same key are a contradiction."""

from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from totalorder.errors import Contradiction
from totalorder.sinks.schema import REPLICA_COLUMNS, TABLES


def unseen(table: str, known: pa.Table, incoming: pa.Table) -> pa.Table:
    """Returns the first row of `incoming` for each key that is not in `known`.

    Raises Contradiction if two rows with the same key differ outside the `Table.arrival` columns, which `known` may
    omit.
    """
    rows, indexes, repeated = _by_key(table, known, incoming)
    for name in rows.column_names:
        if (differing := np.flatnonzero(repeated & ~_same_as_before(rows.column(name)))).size:
            raise _contradiction(table, rows, name, int(differing[0]))
    return _taken(incoming, indexes[~repeated])


def unseen_and_contrary(table: str, known: pa.Table, incoming: pa.Table) -> tuple[pa.Table, pa.Table]:
    """Like `unseen`, but for untrusted rows: it also returns the conflicting rows instead of raising an error.

    A row whose `Table.added` columns are all null conflicts with no row in those columns. An earlier release has
    dropped them, for example a subscriber that sent the receipts in its predecessor's position record. The same
    holds for the REPLICA_COLUMNS alone.
    """
    rows, indexes, repeated = _by_key(table, known, incoming)
    firsts = rows.take(pa.array(np.flatnonzero(~repeated)[np.cumsum(~repeated) - 1]))

    is_unknown: dict[str, npt.NDArray[np.bool_]] = {}
    for names in (TABLES[table].added, REPLICA_COLUMNS):
        is_unknown |= dict.fromkeys(names, _are_null(rows, names) | _are_null(firsts, names))

    same = np.ones(len(rows), np.bool_)
    for name in rows.column_names:
        same &= _same(rows[name].combine_chunks(), firsts[name].combine_chunks()) | is_unknown.get(name, False)
    return _taken(incoming, indexes[~repeated]), _taken(incoming, indexes[~same])


def _are_null(rows: pa.Table, names: tuple[str, ...]) -> npt.NDArray[np.bool_]:
    """Returns whether each row is null in all of these columns."""
    return np.asarray(np.logical_and.reduce([rows[name].is_null().to_numpy() for name in names]), dtype=np.bool_)


def _by_key(
    table: str, known: pa.Table, incoming: pa.Table
) -> tuple[pa.Table, npt.NDArray[np.int64], npt.NDArray[np.bool_]]:
    """Merges the compared columns of both tables and sorts them by key.

    Returns the rows, each row's index in `incoming` (negative for a known row), and whether its key equals the previous
    row's.
    """
    described = TABLES[table]
    compared = incoming.select(described.compared)
    both = pa.concat_tables([known.select(described.compared).cast(compared.schema), compared])
    order = pc.sort_indices(both, sort_keys=[(name, "ascending") for name in described.key])
    rows = both.take(order)
    repeated = np.logical_and.reduce([_same_as_before(rows.column(name)) for name in described.key])
    return rows, order.to_numpy().astype(np.int64) - len(known), repeated


def _taken(incoming: pa.Table, indexes: npt.NDArray[np.int64]) -> pa.Table:
    return incoming.take(pa.array(np.sort(indexes[indexes >= 0])))


def _same_as_before(column: pa.ChunkedArray) -> npt.NDArray[np.bool_]:
    """Returns whether each value equals the previous one. The result is False for the first."""
    values = column.combine_chunks()
    return np.concatenate([np.zeros(min(1, len(values)), dtype=np.bool_), _same(values[1:], values[:-1])])


def _same(these: pa.Array, those: pa.Array) -> npt.NDArray[np.bool_]:
    """Compares two arrays row by row. Null equals null. Arrow itself compares no nested values."""
    if pa.types.is_map(these.type):
        entries = pa.list_(pa.struct([these.type.key_field, these.type.item_field]))
        return _same_lists(these.cast(entries), those.cast(entries))
    if pa.types.is_list(these.type):
        return _same_lists(these, those)
    if pa.types.is_struct(these.type):
        fields = map(_same, (these.is_null(), *these.flatten()), (those.is_null(), *those.flatten()))
        return np.asarray(np.logical_and.reduce(list(fields)), dtype=np.bool_)

    both_null = pc.and_(pc.is_null(these), pc.is_null(those))
    same = pc.or_(pc.fill_null(pc.equal(these, those), False), both_null)
    return np.asarray(same.to_numpy(zero_copy_only=False), dtype=np.bool_)


def _same_lists(these: pa.Array, those: pa.Array) -> npt.NDArray[np.bool_]:
    same = _same(pc.list_value_length(these), pc.list_value_length(those))
    rows = np.flatnonzero(same)
    these, those = these.take(rows), those.take(rows)
    differs = ~_same(these.flatten(), those.flatten())
    same[rows[pc.list_parent_indices(these).to_numpy()[differs]]] = False
    return same


def _contradiction(table: str, rows: pa.Table, name: str, at: int) -> Contradiction:
    key = {part: rows.column(part)[at].as_py() for part in TABLES[table].key}
    first, second = (_short(rows.column(name)[row].as_py()) for row in (at - 1, at))
    label = ", ".join(f"{part} {value}" for part, value in key.items())
    return Contradiction(
        f"Conflicting records in Kafka: the {table} row for {label} differs in {name}: {first} before, {second} now",
        remedy="Check for a second or faulty writer to the domain's topics. The tables keep the first version",
    )


def _short(value: Any) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."
