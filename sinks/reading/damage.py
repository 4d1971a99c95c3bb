"""Handles damaged event partitions: the job reads around accepted damage, and names the repair for any other."""

from collections.abc import Iterator

import pyarrow as pa
import pyarrow.compute as pc
import structlog

from totalorder.errors import EventsLost
from totalorder.sequencer.wire.control import decode_answer
from totalorder.sequencer.wire.damage import Damage, damage_in, repair_command
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks.decode import event_ranges
from totalorder.sinks.reading.history import Log

_CAUSES = {"truncated": "Partition was truncated", "corrupt": "Corrupt record batch"}


class AcceptedDamage:
    """The ranges that an operator has accepted as lost.

    A range's response comes after its stamps, so this reads the grants topic ahead of the job's query.
    """

    def __init__(self, domain: str) -> None:
        self._grants = DomainTopics(domain=domain).grants
        self._next_offset = 0
        self._ranges: dict[Source, set[tuple[int, int]]] = {}

    def refresh(self, log: Log) -> None:
        """Reads the new responses."""
        ((at, (earliest, end)),) = log.held({self._grants: 1}).items()
        for record in log.records({at: (max(earliest, self._next_offset), end)}, trimmed=True):
            value = record.value or b""
            # The search saves decoding the grants, which can be large.
            if b'"skipped"' in value and (damage := damage_in(decode_answer(value))):
                self._ranges.setdefault(damage.source, set()).add((damage.begin, damage.end))
        self._next_offset = end

    def around(self, source: Source, asked: tuple[int, int]) -> Iterator[tuple[int, int]]:
        """Yields the undamaged parts of an offset range, in order. All ends are exclusive."""
        first, end = asked
        for begin, after in sorted(self._ranges.get(source, ())):
            if first < min(begin, end):
                yield first, min(begin, end)
            first = max(first, after)
        if first < end:
            yield first, end


def unrepaired(damage: Damage) -> EventsLost:
    """Returns the error for damage that nobody has accepted."""
    return EventsLost(
        f"{_CAUSES[damage.cause]}: the lineage job cannot read {damage}",
        remedy=f"Nothing was skipped. To accept the loss, {_repair(damage.source)}. Then start this job again",
    )


def replaced(events: pa.Table) -> pa.ChunkedArray:
    """Returns for each row whether its offset had another value than the stamped one."""
    return pc.fill_null(pc.not_equal(events.column("read_crc32"), events.column("crc32")), False)


def without_replaced(events: pa.Table) -> pa.Table:
    """Logs replaced records, and drops their times and values. Their checksums stay, for the audit `content`."""
    is_replaced = replaced(events)
    if not pc.any(is_replaced).as_py():
        return events

    for source, (first, end) in event_ranges(events.filter(is_replaced)).items():
        structlog.get_logger().error(
            "events do not match their stamps",
            at=str(Damage(source, first, end, "truncated")),
            remedy=f"If the partition was truncated, {_repair(source)}",
        )
    for field in map(events.schema.field, ("event_time", "payload")):
        kept = pc.if_else(is_replaced, pa.scalar(None, field.type), events.column(field.name))
        events = events.set_column(events.schema.get_field_index(field.name), field, kept)
    return events


def _repair(source: Source) -> str:
    return f"run {repair_command(source.topic, source.partition)}, and let the sequencer record it"
