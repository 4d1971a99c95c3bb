"""Finds signs of partitioned tables in a snapshot.

Debezium reads a partitioned table and each of its partitions, but streams changes under only one of the two names. No
record shows that they are related, and a true copy looks the same. So these signs never cause a row to be omitted.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from itertools import islice

from totalorder.cdc.assembly.rows import AFTER, Row, Rows

_SAMPLE = 32
_SHARE = 0.9
"""The tables may have been read at different times, so their sizes need only be this close."""


def copies(tables: Mapping[str, Rows]) -> Iterator[tuple[str, list[str]]]:
    """Yield each table whose rows are those of other tables, with their names. The largest is first."""
    alike: dict[frozenset[str], dict[str, set[str]]] = defaultdict(dict)
    for name in sorted(tables, key=lambda name: (-len(tables[name]), len(name), name)):
        if sample := list(islice(tables[name], _SAMPLE)):
            alike[frozenset(sample[0][AFTER])][name] = set(map(_content, sample))
    for samples in alike.values():
        wanted = set().union(*samples.values())
        for name in list(samples)[:-1]:
            del samples[name]
            found = wanted.intersection(map(_content, tables[name]))
            parts = sorted(other for other, rows in samples.items() if 2 * len(rows & found) > len(rows))
            if sum(len(tables[part]) for part in parts) >= _SHARE * len(tables[name]):
                yield name, parts


def _content(row: Row) -> str:
    return repr(sorted(row[AFTER].items()))  # a partition may have its columns in another order


def unchosen(scanned: Mapping[str, int], chosen: Collection[str]) -> Iterator[tuple[str, list[str]]]:
    """Yield each chosen table that has as many rows as the unchosen ones named after it, with their names."""
    for name, count in scanned.items():
        if count and name in chosen:
            parts = [other for other in scanned if other.startswith(name) and other not in chosen]
            if sum(scanned[part] for part in parts) == count:
                yield name, parts
