"""A domain's stamps as a log to look into: where something begins, and what lies from there to the present end."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace

from totalorder.errors import Contradiction, EventsLost, WireError
from totalorder.kafka.losses import removed
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.limits import MAX_PARTS
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps_codec import StampsAssembler, decode_part
from totalorder.subscriber.delivery.effects import (
    Effect,
    PauseStamps,
    ReadStamps,
    RereadStamps,
    ResumeStamps,
    StopStamps,
)
from totalorder.subscriber.reading.search import Search, StampsProbe
from totalorder.subscriber.reading.stamps import UNKNOWN, Batches, CompleteBatch
from totalorder.subscriber.reading.topic_filter import TopicFilter

Others = Callable[[list[Record], bool], None]
_WAIT_S = 0.2
_ALL = 2**63 - 1
_MOST_WAITING = 50_000
LAST_RECORDS = 16
"""Among so many of each partition the newest batch is looked for, however many were written late behind it."""
_MOST_DIGITS = len(str(MAX_PARTS))
_GONE = "Raise the retention of the stamps topic. Without stamps there is no order: begin at what is there by "
EARLIEST = 'start="earliest" (--start earliest)'


def headers_of(record: Record) -> dict[str, bytes]:
    """Headers with a value, by name."""
    return {name: value for name, value in record.headers if value is not None}


def first_offset(transport: Transport, partition: Partition) -> int:
    """Where a partition begins by now: retention may have moved that since it was last looked at."""
    return transport.beginning_offsets([partition])[partition]


def looked_at(record: Record, domain: str) -> StampsProbe:
    """What a record of stamps says; WireError for one that is none of the domain's, or none."""
    batch, where = decode_part(record.value), f"{record.topic}[{record.partition}]@{record.offset}"
    if (batch.domain, batch.partition) != (domain, record.partition):
        raise WireError(f"{where} belongs elsewhere")
    part = headers_of(record).get("part", b"")
    if not part.isdigit() or len(part) > _MOST_DIGITS:
        raise WireError(f"{where} does not say which part it is")
    return StampsProbe.at(record.offset, int(part), batch)


class StampsScanner:
    """A domain's stamps, of so many partitions, as they are at the moment that this is made.

    `others` is called with the records of other topics after each look, and whether anything came at all; it may raise.
    Every method raises BrokerUnavailable.
    """

    def __init__(self, transport: Transport, domain: str, partitions: int, others: Others) -> None:
        self._transport, self._domain, self._others = transport, domain, others
        self._topic = DomainTopics(domain=domain).stamps
        self._partitions = [Partition(self._topic, number) for number in range(partitions)]
        begins = transport.beginning_offsets(self._partitions)
        ends = transport.end_offsets(self._partitions)
        self.begins = {at.number: begins[at] for at in self._partitions}
        self.ends = {at.number: ends[at] for at in self._partitions}
        self.searched = list(range(partitions))
        """The partitions in which places are looked for."""
        self.anew: Mapping[int, int] = {}
        """See Batches, of the last walk."""
        self._walked: set[int] = set()
        """A split may have made more partitions meanwhile."""

    # --- where something begins ---------------------------------------------------------------------------------------

    def firsts(self, numbers: Iterable[int]) -> dict[int, StampsProbe | None]:
        """The first record of each of these partitions."""
        searches = {
            at: Search(self.begins[at], min(self.ends[at], self.begins[at] + 1), lambda _: False) for at in numbers
        }
        return {number: search.first for number, search in self._carried_out(searches).items()}

    def before_split(self, partitions: int) -> int | None:
        """How many partitions there were before so many, where those still tell that had the searched ones' topics."""
        found = {first.partitions for first in self.firsts(self._with_parents()).values() if first}
        return max((count for count in found if count < partitions and not partitions % count), default=None)

    def _with_parents(self) -> list[int]:
        """The searched partitions, and all from which splits may have made them."""
        counts = [count for count in range(1, len(self.ends) + 1) if not len(self.ends) % count]
        return sorted({number % count for number in self.searched for count in counts})

    def _has_had_nothing(self, number: int) -> bool:
        """Whether nothing was stamped of a partition's topics. Before a split they lay where all may be gone."""
        return not self.ends[number] and not any(self.begins.values())

    def search(self, before: Callable[[StampsProbe], bool]) -> dict[int, Search]:
        """In each searched partition the last record that is before what is wanted."""
        return self._carried_out({at: Search(self.begins[at], self.ends[at], before) for at in self.searched})

    def _carried_out(self, searches: dict[int, Search]) -> dict[int, Search]:
        asked: dict[int, int] = {}
        while any(search.offset is not None for search in searches.values()):
            for number, search in searches.items():
                if search.offset is not None and number not in asked:
                    asked[number] = search.offset
                    self._transport.read(Partition(self._topic, number), search.offset)
            for number, looked in self._looked(searches, asked):
                self._transport.stop(Partition(self._topic, number))
                del asked[number]
                searches[number].found(looked)
        return searches

    def _looked(
        self, searches: Mapping[int, Search], asked: Mapping[int, int]
    ) -> Iterator[tuple[int, StampsProbe | None]]:
        """Of those that are asked: the first record that came, or that there is none."""
        came = self._poll()
        for number, offset in list(asked.items()):
            record = next((one for one in came if one.partition == number and one.offset >= offset), None)
            if record is not None:
                yield number, looked_at(record, self._domain)
            elif self._transport.position(Partition(self._topic, number)) >= searches[number].end:
                yield number, None

    def marks(self, searches: Mapping[int, Search], what: str) -> dict[int, StampsMark]:
        """Where to read each partition to have all stamps behind what was before; EventsLost where some are gone.

        `what` is wanted, for the message.
        """
        behind = max((search.last.batch for search in searches.values() if search.last), default=0)
        more = any(search.first for search in searches.values())
        for number, search in searches.items():
            first = search.first
            if search.last is not None or self._has_had_nothing(number):
                continue
            if first is None and behind and not more:
                continue  # nothing is left there, and nothing else was stamped since
            if first is None or first.first_whole > behind + 1:
                known = f"to batch {first.batch}, which ends at g {first.g}" if first else f"to offset {search.begin}"
                raise EventsLost(
                    f"{self._topic}[{number}] reaches back {known}, and {what} lies before that, or may",
                    remedy=_GONE + EARLIEST,
                )
        return {number: search.mark(behind) for number, search in searches.items()}

    def first_marks(self, behind: int) -> tuple[dict[int, StampsMark], int]:
        """Where to read each partition from the first batch on that all have, of those behind one, and a g before."""
        if any(self.begins[at] >= self.ends[at] and not self._has_had_nothing(at) for at in self.searched):
            marks, g = self.last_marks()  # of that one all is gone
            if behind:  # also some of what was written since the ends were looked at
                marks = {number: replace(mark, batch=max(mark.batch, behind)) for number, mark in marks.items()}
            return marks, g
        searches = self.search(lambda _: False)
        behind = max([behind, *(search.first.first_whole - 1 for search in searches.values() if search.first)])
        return {number: search.mark(behind) for number, search in searches.items()}, 0

    def last_marks(self) -> tuple[dict[int, StampsMark], int]:
        """Where to read each partition behind all that is there, and the last position of π that is there.

        The very last record may be one that a replaced process of the job has written late. The newest batch of all
        partitions is the last one: what some of them lack of it, or of those before, comes later and is not wanted.
        """
        newest = self._newest()
        behind = newest.batch if newest else UNKNOWN if any(self.ends.values()) else 0
        marks = {number: StampsMark(offset=self.ends[number], batch=behind) for number in self.searched}
        return marks, newest.g if newest else 0

    def _newest(self) -> StampsProbe | None:
        """Of the last records of each partition the one of the newest batch."""
        numbers = self.searched if all(self.ends[at] for at in self.searched) else self._with_parents()
        searches = self._carried_out({at: Search(self.begins[at], self.ends[at], lambda _: True) for at in numbers})
        reading = {number: search.last.offset for number, search in searches.items() if search.last}
        for number, last in reading.items():
            at = Partition(self._topic, number)
            self._transport.read(at, max(self.begins[number], last + 1 - LAST_RECORDS))
        newest: StampsProbe | None = None
        while reading:
            for record in self._poll():
                if record.partition in reading and record.offset < self.ends[record.partition]:
                    looked = looked_at(record, self._domain)
                    newest = looked if newest is None or looked.batch > newest.batch else newest
            for number in [number for number in reading if self._is_through(number)]:
                self._transport.stop(Partition(self._topic, number))
                del reading[number]
        return newest

    def require_there(self, marks: Mapping[int, StampsMark]) -> None:
        """EventsLost where a partition begins by now behind where it would be read."""
        positions = {Partition(self._topic, number): mark.offset for number, mark in marks.items()}
        lost = removed(positions, self._transport.beginning_offsets(list(positions)))
        if lost is not None:
            raise lost

    def has_moved(self, lost: EventsLost) -> bool:
        """Whether stamps alone are gone: then nothing is read any more, and partitions begin where they do by now."""
        if any(source.topic != self._topic for source in lost.gone):
            return False
        self.stop()
        begins = self._transport.beginning_offsets(self._partitions)
        self.begins = {at.number: begins[at] for at in self._partitions}
        self.ends = {number: max(end, self.begins[number]) for number, end in self.ends.items()}
        return True

    def stop(self) -> None:
        """Nothing is read any more, whatever was left halfway."""
        for number in self.ends.keys() | self._walked:
            self._transport.stop(Partition(self._topic, number))

    # --- what lies there ----------------------------------------------------------------------------------------------

    def walk(
        self,
        marks: Mapping[int, StampsMark],
        choice: TopicFilter,
        *,
        partitions: int,
        after: int,
        through_batch: int | None = None,
    ) -> Iterator[CompleteBatch]:
        """Batch after batch, from the marks to the end: the stamps of chosen topics behind g `after`.

        Or through a batch, which need not be there yet: then it is waited for. Where one partition is ahead of the
        others, some 50,000 stamps of it are held.
        """
        effects: list[Effect] = []
        batches = Batches(
            self._domain,
            partitions,
            choice,
            marks,
            after=after,
            effects=effects,
            contradicts=lambda what: Contradiction(f"the stamps of domain {self._domain!r}: {what}"),
            max_waiting=_MOST_WAITING,
        )
        self.anew = batches.anew
        reading: dict[int, StampsAssembler] = {}
        self._carry_out(effects, reading)
        while reading:
            moved = set[int]()
            for record in self._poll():
                if record.partition in moved:
                    continue  # it comes once more, behind what was missing before it
                if record.partition in reading and (through_batch or record.offset < self._end(record.partition)):
                    batch = reading[record.partition].add(record.value, headers_of(record), offset=record.offset)
                    if batch is not None:
                        batches.admit(batch)
                        while (whole := batches.take(_ALL)) is not None:
                            yield whole
                            if whole.batch == through_batch:
                                batches.stop()
                        batches.regulate(0)
                        moved |= self._carry_out(effects, reading)
            through = [number for number in reading if not through_batch and self._is_through(number)]
            if not through_batch and batches.paused.issuperset(reading.keys() - through):
                through = list(reading)  # those that are paused wait for others, which have no more
            for number in through:
                self._transport.stop(Partition(self._topic, number))
                del reading[number]

    def _carry_out(self, effects: list[Effect], reading: dict[int, StampsAssembler]) -> set[int]:
        """The partitions that are read from elsewhere on now."""
        moved = set()
        for effect in effects:
            assert isinstance(effect, ReadStamps | RereadStamps | PauseStamps | ResumeStamps | StopStamps)
            at = Partition(self._topic, effect.partition)
            if isinstance(effect, ReadStamps | RereadStamps):
                if isinstance(effect, RereadStamps):
                    self.begins[effect.partition] = first_offset(self._transport, at)
                offset = effect.offset if isinstance(effect, ReadStamps) else self.begins[effect.partition]
                reading[effect.partition] = StampsAssembler(domain=self._domain, partition=effect.partition)
                self._transport.read(at, offset)
                self._walked.add(effect.partition)
                moved.add(effect.partition)
            elif isinstance(effect, StopStamps):
                reading.pop(effect.partition, None)
                self._transport.stop(at)
            elif effect.partition in reading:
                (self._transport.pause if isinstance(effect, PauseStamps) else self._transport.resume)(at)
        effects.clear()
        return moved

    def _is_through(self, number: int) -> bool:
        return self._transport.position(Partition(self._topic, number)) >= self._end(number)

    def _end(self, number: int) -> int:
        """A partition that a split has made meanwhile had nothing."""
        return self.ends.get(number, 0)

    def _poll(self) -> list[Record]:
        """Records of stamps that have come."""
        records = self._transport.poll(_WAIT_S)
        self._others([record for record in records if record.topic != self._topic], bool(records))
        return [record for record in records if record.topic == self._topic]
