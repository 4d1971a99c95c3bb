"""Splits the delivery machine's output into single deliveries."""

import pickle
from collections.abc import Iterator, Mapping
from typing import NamedTuple

from totalorder.kafka.block import CRC, RecordBlock
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.effects import Deliveries, Tag
from totalorder.subscriber.delivery.events import EventBlock


class Deliver(NamedTuple):
    """One event of Deliveries, as plain values.

    `handle` is what came in with the event; `entries` are the clocks that the stamp writes for other topics of the
    subscription (delta-coded: a topic that is left out has not advanced since the predecessor in this topic).
    `sequence` counts this process's deliveries, those of DeliverLost too: 1, 2, 3 …
    """

    handle: object
    topic: str
    source: Source
    offset: int
    n: int
    g: int
    entries: Mapping[str, int]
    tag: Tag | None
    sequence: int


def event_block(source, offsets, topics, crcs, labels):
    """Return a block whose values are the pickled labels, whatever the checksums say. Offsets are the timestamps."""
    rows = zip(offsets, labels, strict=True)
    records = RecordBlock.of([Record("", 0, offset, None, pickle.dumps(label), (), offset) for offset, label in rows])
    records.table[:, CRC] = crcs
    return EventBlock(source, records, None if set(topics) <= {source.topic} else topics)


def handles(records):
    """Return the labels that were passed to `event_block`."""
    return list(map(pickle.loads, records.values()))


def each(block: Deliveries) -> Iterator[Deliver]:
    """The events of a block."""
    names, through = block.names, block.delivered_through
    columns = (*block.rows.table[:5].tolist(), block.rows.each_gates(), handles(block.records))
    for sequence, (topic, n, g, source, offset, gates, handle) in enumerate(zip(*columns, strict=True), block.first):
        yield Deliver(
            handle=handle,
            topic=names[topic],
            source=block.sources[source],
            offset=offset,
            n=n,
            g=g,
            entries={names[topic]: n for topic, n in gates},
            tag="redelivered" if g <= through else None,
            sequence=sequence,
        )
