"""Builds the lineage tables of a service's replicas, from what each did with each event."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any
from zlib import crc32

from builders.audit_tables import World, honest_world
from models.reference import change, events

FIRST = 5
"""The position of the first event. The positions before it are grants."""


@dataclass(frozen=True, kw_only=True)
class Replica:
    """One replica's history. All collections have positions.

    Attributes:
        base: Its sum of digests before `start`, which is its first event.
        wrong: The events for which it computed something else than the others.
        lost: The events whose receipts were lost. They have inferred rows.
        plain: The events that an earlier release applied, without digests and without `replica_of`.
        versions: The code version from each position on.
    """

    service: str = "ledger"
    start: int = FIRST
    base: int = 0
    has_digests: bool = True
    wrong: Collection[int] = ()
    parked: Collection[int] = ()
    lost: Collection[int] = ()
    plain: Collection[int] = ()
    versions: Mapping[int, str] = field(default_factory=lambda: {0: "1.0"})


def replicated(replicas: Mapping[str, Replica], *, count: int = 20, then: Sequence[Any] = ()) -> World:
    """Return the tables of up to four replicas after `count` events and the items `then`, in batches of four."""
    names = [*replicas, *(f"other{number}" for number in range(FIRST - 1 - len(replicas)))]
    world = honest_world([*(change(name, "a") for name in names), *events("a" * count), *then], batch_size=4)
    for name, replica in replicas.items():
        rows = [row for row in world["deliveries"] if row["subscriber"] == name]
        _report(name, replica, rows)
    return world


def _report(name: str, replica: Replica, rows: Sequence[dict[str, Any]]) -> None:
    total = replica.base
    for row in rows:
        g = row["g"]
        is_summed = replica.has_digests and g >= replica.start and g not in replica.plain
        digest = crc32(f"{g} {name if g in replica.wrong else ''}".encode())
        total = (total + digest * is_summed) % 2**32

        if g >= replica.start and g not in replica.plain:
            row["replica_of"] = replica.service
            row["code_version"] = replica.versions[max(since for since in replica.versions if since <= g)]
        if g in replica.lost or g < replica.start:
            row.update(outcome=None, attempts=None, inferred=True)
        elif g in replica.parked:
            row.update(outcome="parked", error="KeyError")
        elif is_summed:
            row.update(digest=digest, digest_sum=total)
