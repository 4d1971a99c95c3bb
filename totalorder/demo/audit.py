"""Reads the whole stamps topic independently, to find each event's position in the order and the size of the stamps."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass

import numpy as np

from totalorder.demo.compare import Ints
from totalorder.demo.journal import event_number
from totalorder.demo.scenario import partitions
from totalorder.errors import Error
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.transport import Record
from totalorder.sequencer.wire.control import Grant, decode_answer
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler

_SILENCE_LIMIT_S = 20


@dataclass(frozen=True, kw_only=True)
class Stamps:
    """All stamps of a domain, one per event, sorted by `event`. Sizes are those of the stored records."""

    event: Ints
    g: Ints
    entries: int
    batches: int
    records: int
    bytes: int

    def g_of(self, events: Ints) -> Ints:
        """Returns the events' global sequence numbers, with 0 for an event that has no stamp."""
        if not len(self.event):
            return np.zeros(len(events), dtype=np.int64)
        at = np.minimum(np.searchsorted(self.event, events), len(self.event) - 1)
        return np.where(self.event[at] == events, self.g[at], 0)


def read_stamps(bootstrap_servers: str, domain: str) -> Stamps:
    """Reads the stamps topic from its start to its current end.

    Raises Error if an event has two different stamps, or if the broker stops responding before the end.
    """
    number = {source: index for index, source in enumerate(partitions())}
    events, positions = [np.zeros(0, dtype=np.int64)], [np.zeros(0, dtype=np.int64)]
    entries = size = records = 0
    batches: set[int] = set()
    assemblers: dict[int, StampsAssembler] = {}
    for record in _records(bootstrap_servers, DomainTopics(domain=domain).stamps):
        records += 1
        headers = {name: value or b"" for name, value in record.headers}
        size += len(record.value or b"") + sum(len(name) + len(value) for name, value in headers.items())
        assembler = assemblers.setdefault(record.partition, StampsAssembler(domain=domain, partition=record.partition))
        batch = assembler.add(record.value, headers)
        if batch is not None and len(batch.rows):
            events.append(_events(batch, number))
            positions.append(batch.rows.g)
            entries += len(batch.rows.entry_topic)
            batches.add(batch.batch)
    event, g = _distinct(np.concatenate(events), np.concatenate(positions))
    return Stamps(event=event, g=g, entries=entries, batches=len(batches), records=records, bytes=size)


def read_grants(bootstrap_servers: str, domain: str) -> dict[str, list[tuple[int, frozenset[str]]]]:
    """Returns every grant so far, by subscriber id, as (position in the order, topics from then on)."""
    found: dict[str, list[tuple[int, frozenset[str]]]] = {}
    for record in _records(bootstrap_servers, DomainTopics(domain=domain).grants):
        answer = decode_answer(record.value) if record.value is not None else None
        if isinstance(answer, Grant):
            found.setdefault(answer.id, []).append((answer.g, frozenset(answer.topics)))
    return {id_: sorted(grants, key=lambda grant: grant[0]) for id_, grants in found.items()}


def _records(bootstrap_servers: str, topic: str) -> Iterator[Record]:
    with closing(BuiltinTransport(bootstrap_servers, {})) as transport:
        count = transport.partitions(topic)
    with LogReader(bootstrap_servers, {}, _SILENCE_LIMIT_S) as reader:
        yield from reader.records(reader.held({topic: count}))


def _events(batch: StampedBatch, number: dict[tuple[str, int], int]) -> Ints:
    sources = [number[source.topic, source.partition] for source in batch.sources]
    base = np.array([event_number(source, 0) for source in sources], dtype=np.int64)
    return base[batch.rows.source] + batch.rows.offset


def _distinct(event: Ints, g: Ints) -> tuple[Ints, Ints]:
    """Removes duplicate stamps, which the at-least-once sink can write. Duplicates must be identical."""
    pairs = np.unique(np.stack([event, g]), axis=1)
    if len(np.unique(pairs[0])) != pairs.shape[1] or len(np.unique(pairs[1])) != pairs.shape[1]:
        raise Error("The stamps log holds two different stamps for one event, or one position for two events")
    return pairs[0], pairs[1]
