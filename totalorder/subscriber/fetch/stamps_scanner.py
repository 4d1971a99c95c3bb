"""Random access to a domain's stamps topic: searches for a start point and scans from there to the end."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import partial
from itertools import chain
from operator import attrgetter

from totalorder.errors import Contradiction, EventsLost, WireError
from totalorder.kafka.losses import removed
from totalorder.kafka.transport import Partition, Record, Transport, headers_of
from totalorder.sequencer.wire.chain import is_of_earlier_trigger
from totalorder.sequencer.wire.limits import MAX_PARTS
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import StampsMark
from totalorder.sequencer.wire.stamps_codec import StampsAssembler, decode_heading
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
from totalorder.subscriber.witness import Witness

Others = Callable[[list[Record], bool], None]
_WAIT_S = 0.2
_ALL = 2**63 - 1
_MAX_WAITING = 50_000
LAST_RECORDS = 16
"""At least so many final records of a partition are searched for the newest batch, which duplicates may follow."""
_BATCH = attrgetter("batch")
_MAX_DIGITS = len(str(MAX_PARTS))
_KEEP_LONGER = (
    "Increase the retention of the stamps topic. Events cannot be ordered without their stamps; to read what "
    "remains, use "
)
EARLIEST = 'start="earliest" (--start earliest)'


def first_offset(transport: Transport, partition: Partition) -> int:
    """Fetch a partition's current start offset, which retention may have advanced."""
    return transport.beginning_offsets([partition])[partition]


def forward_to(others: Others, topic: str) -> Callable[[list[Record]], None]:
    """Return the `polled` argument with which a read of `topic` in kafka.scan calls `others` after each poll."""
    return lambda records: others([record for record in records if record.topic != topic], bool(records))


def probe_of(record: Record, domain: str) -> StampsProbe:
    """Decode a stamps record. Raises WireError if it is malformed or belongs to another domain or partition."""
    batch = decode_heading(record.value)
    where = f"{record.topic}[{record.partition}]@{record.offset}"
    if (batch.domain, batch.partition) != (domain, record.partition):
        raise WireError(f"Invalid stamps record: {where} belongs to another domain or partition")
    part = headers_of(record).get("part", b"")
    if not part.isdigit() or len(part) > _MAX_DIGITS:
        raise WireError(f"Invalid stamps record: {where} has no valid part header")
    return StampsProbe.at(record.offset, int(part), batch)


class StampsScanner:
    """Reads a domain's stamps partitions, up to their end offsets at construction.

    After each poll, `others` is called with the records of other topics and whether any record arrived; it may raise.
    Every method can raise BrokerUnavailable.
    """

    def __init__(self, transport: Transport, domain: str, partitions: int, others: Others) -> None:
        self._transport = transport
        self._domain = domain
        self._others = others
        self._topic = DomainTopics(domain=domain).stamps

        self._partitions = [Partition(self._topic, number) for number in range(partitions)]
        begins = transport.beginning_offsets(self._partitions)
        ends = transport.end_offsets(self._partitions)
        self.begins = {at.number: begins[at] for at in self._partitions}
        self.ends = {at.number: ends[at] for at in self._partitions}

        self.searched = list(range(partitions))
        """The partitions to search."""
        self.restarts: Mapping[int, int] = {}
        """`Batches.restarts` of the last scan."""
        self.names: Mapping[int, str] = {}
        """The names of the topics that the last scan has seen, by id."""
        self.control_g = 0
        """The g of the last response that the scanned batches announce."""
        self.witnesses: dict[int, Witness] = {}
        """The batches that searches have found, by their last g."""

        self._received: list[Record] = []
        self._walked: set[int] = set()
        """The partitions that scans have read, including any created by a split since construction."""
        self._firsts: dict[tuple[int, int, int], StampsProbe | None] = {}
        """The results of `firsts`, by partition and offset range. Each probe downloads up to a megabyte."""

    # --- searching ----------------------------------------------------------------------------------------------------

    def firsts(self, numbers: Iterable[int]) -> dict[int, StampsProbe | None]:
        """Return the first record of each of these partitions."""
        keys = {at: (at, self.begins[at], min(self.ends[at], self.begins[at] + 1)) for at in numbers}
        searches = {at: Search(*key[1:], lambda _: False) for at, key in keys.items() if key not in self._firsts}
        self._firsts |= {keys[at]: search.first for at, search in self._carried_out(searches).items()}
        return {at: self._firsts[key] for at, key in keys.items()}

    def before_split(self, partitions: int) -> int | None:
        """Return the partition count before the split into `partitions`, if the parent partitions still show it."""
        found = {first.partitions for first in self.firsts(self._with_parents()).values() if first}
        return max((count for count in found if count < partitions and not partitions % count), default=None)

    def _with_parents(self) -> list[int]:
        """Return the searched partitions and all partitions from which they may have been split."""
        counts = [count for count in range(1, len(self.ends) + 1) if not len(self.ends) % count]
        return sorted({number % count for number in self.searched for count in counts})

    def _has_had_nothing(self, number: int) -> bool:
        """Return whether a partition's topics were never stamped. Any trimmed partition could be a parent that did."""
        return not self.ends[number] and not any(self.begins.values())

    def search(self, before: Callable[[StampsProbe], bool]) -> dict[int, Search]:
        """Find the last record that satisfies `before` in each searched partition."""
        return self._carried_out({at: Search(self.begins[at], self.ends[at], before) for at in self.searched})

    def search_in(self, number: int, end: int, before: Callable[[StampsProbe], bool]) -> Search:
        """Do the same in one partition, below offset `end`."""
        try:
            return self._carried_out({number: Search(self.begins[number], end, before)})[number]
        finally:
            self._transport.stop(self._partitions[number])

    def probes(self, number: int, begin: int, end: int) -> list[StampsProbe]:
        """Return the records that a partition has at the offsets `begin:end`."""
        return self._blocks({number: range(max(begin, self.begins[number]), min(end, self.ends[number]))})[number]

    def _carried_out(self, searches: dict[int, Search]) -> dict[int, Search]:
        requested: dict[int, int] = {}
        while any(search.offset is not None for search in searches.values()):
            for number, search in searches.items():
                if search.offset is not None and number not in requested:
                    requested[number] = search.offset
                    self._transport.read(Partition(self._topic, number), search.offset)
            for number, probe in self._probes(searches, requested):
                self._transport.stop(Partition(self._topic, number))
                del requested[number]
                searches[number].found(probe)
                self._note(probe)
                self._probe_received(number, searches[number])
        return searches

    def _probe_received(self, number: int, search: Search) -> None:
        """Continue a search among the records of the last poll, which saves a round trip for each probe."""
        records = {record.offset: record for record in self._received if record.partition == number}
        while search.offset is not None and search.offset in records:
            search.found(probe := probe_of(records[search.offset], self._domain))
            self._note(probe)

    def _note(self, probe: StampsProbe | None) -> None:
        if probe is not None and probe.g:
            self.witnesses[probe.g] = Witness(probe.g, probe.time_ms)

    def _probes(
        self, searches: Mapping[int, Search], requested: Mapping[int, int]
    ) -> Iterator[tuple[int, StampsProbe | None]]:
        """Poll once. Yield each probed partition's first record, or None once it is known to have none."""
        received = self._received = self._poll()
        for number, offset in list(requested.items()):
            record = next((one for one in received if one.partition == number and one.offset >= offset), None)
            if record is not None:
                yield number, probe_of(record, self._domain)
            elif self._transport.position(Partition(self._topic, number)) >= searches[number].end:
                yield number, None

    def marks(self, searches: Mapping[int, Search], what: str, *, known_batch: int = 0) -> dict[int, StampsMark]:
        """Return where to read each partition to get all stamps after the search results.

        Raises EventsLost if some were deleted. `what` describes the wanted data, for that error. `known_batch` is the
        last batch before that data, if the caller knows it. The stamps may then start directly after that batch.
        """
        found_batch = max((search.last.batch for search in searches.values() if search.last), default=0)
        after_batch = found_batch or known_batch
        more = any(search.first for search in searches.values())

        for number, search in searches.items():
            first = search.first
            if search.last is not None or self._has_had_nothing(number):
                continue
            if first is None and found_batch and not more:
                continue  # this partition is empty, and no other has newer stamps
            if first is None or first.first_whole > after_batch + 1:
                known = f"to batch {first.batch}, which ends at g {first.g}" if first else f"to offset {search.begin}"
                raise EventsLost(
                    f"Stamps deleted: {self._topic}[{number}] reaches back {known}, and {what} may start before that",
                    remedy=_KEEP_LONGER + EARLIEST,
                )
        return {number: search.mark(after_batch) for number, search in searches.items()}

    def first_marks(self, after_batch: int) -> tuple[dict[int, StampsMark], int]:
        """Return marks for the first batch after batch `after_batch` that all partitions have, and a g before it."""
        if any(self.begins[at] >= self.ends[at] and not self._has_had_nothing(at) for at in self.searched):
            marks, g = self.last_marks()  # all records of one partition were deleted
            if after_batch:  # some records written after the end offsets were fetched are deleted too
                marks = {number: replace(mark, batch=max(mark.batch, after_batch)) for number, mark in marks.items()}
            return marks, g
        firsts = self.firsts(self.searched)
        after_batch = max([after_batch, *(first.first_whole - 1 for first in firsts.values() if first)])
        return {number: StampsMark(offset=self.begins[number], batch=after_batch) for number in firsts}, 0

    def last_marks(self) -> tuple[dict[int, StampsMark], int]:
        """Return marks for the end of each partition, and the last stamped g.

        The very last record may be a duplicate from a replay or a replaced job, so the newest batch in any partition
        counts as the end. Parts of that batch or earlier ones that other partitions receive later are ignored.
        """
        newest = self.newest()
        after_batch = newest.batch if newest else UNKNOWN if any(self.ends.values()) else 0
        marks = {number: StampsMark(offset=self.ends[number], batch=after_batch) for number in self.searched}
        return marks, newest.g if newest else 0

    def newest(self) -> StampsProbe | None:
        """Return the record of the newest batch among the records of each partition's last trigger."""
        numbers = self.searched if all(self.ends[at] for at in self.searched) else self._with_parents()
        searches = self._carried_out({at: Search(self.begins[at], self.ends[at], lambda _: True) for at in numbers})
        ends = {number: search.last.offset + 1 for number, search in searches.items() if search.last}
        found: dict[int, list[StampsProbe]] = {number: [] for number in ends}

        def is_enough(probes: list[StampsProbe]) -> bool:
            return bool(probes) and is_of_earlier_trigger(probes[0], max(probes, key=_BATCH))

        size = LAST_RECORDS
        while ends:
            blocks = {number: range(max(self.begins[number], end - size), end) for number, end in ends.items()}
            for number, probes in self._blocks(blocks).items():
                found[number][:0] = probes
            rest = {number: block.start for number, block in blocks.items() if block.start > self.begins[number]}
            ends = {number: end for number, end in rest.items() if not is_enough(found[number])}
            size *= 2

        newest = max(chain.from_iterable(found.values()), key=_BATCH, default=None)
        self._note(newest)
        return newest

    def _blocks(self, offsets: Mapping[int, range]) -> dict[int, list[StampsProbe]]:
        """Return the records at these offsets, by partition."""
        found: dict[int, list[StampsProbe]] = {number: [] for number in offsets}
        reading = {number: Partition(self._topic, number) for number, block in offsets.items() if block}
        try:
            for number, at in reading.items():
                self._transport.read(at, offsets[number].start)
            while reading:
                for record in self._poll():
                    if record.partition in reading and record.offset in offsets[record.partition]:
                        found[record.partition].append(probe_of(record, self._domain))
                for number, at in list(reading.items()):
                    if self._transport.position(at) >= offsets[number].stop:
                        self._transport.stop(reading.pop(number))
        finally:
            for at in reading.values():
                self._transport.stop(at)
        return found

    def require_there(self, marks: Mapping[int, StampsMark]) -> None:
        """Raise EventsLost if a partition now starts after its mark."""
        positions = {Partition(self._topic, number): mark.offset for number, mark in marks.items()}
        lost = removed(positions, self._transport.beginning_offsets(list(positions)))
        if lost is not None:
            raise lost

    def has_moved(self, lost: EventsLost) -> bool:
        """Return whether only stamps were deleted. If so, stop reading and refresh the start offsets."""
        if any(source.topic != self._topic for source in lost.gone):
            return False
        self.stop()
        begins = self._transport.beginning_offsets(self._partitions)
        self.begins = {at.number: begins[at] for at in self._partitions}
        self.ends = {number: max(end, self.begins[number]) for number, end in self.ends.items()}
        return True

    def stop(self) -> None:
        """Stop reading all stamps partitions, including those of an unfinished scan."""
        for number in self.ends.keys() | self._walked:
            self._transport.stop(Partition(self._topic, number))

    # --- scanning -----------------------------------------------------------------------------------------------------

    def walk(
        self,
        marks: Mapping[int, StampsMark],
        choice: TopicFilter,
        *,
        partitions: int,
        after: int,
        through_batch: int | None = None,
        needs: Callable[[bytes | None], bool] | None = None,
    ) -> Iterator[CompleteBatch]:
        """Yield the chosen topics' stamps after g `after`, batch by batch, from the marks to the end offsets.

        With `through_batch`, scan up to that batch instead, and wait for it if necessary. About 50,000 stamps are
        buffered for a partition that is ahead of the others. For `needs`, see StampsAssembler.
        """
        assembler = partial(StampsAssembler, domain=self._domain, needs=needs or choice.is_named_in)
        effects: list[Effect] = []
        batches = Batches(
            self._domain,
            partitions,
            choice,
            marks,
            after=after,
            effects=effects,
            contradicts=lambda what: Contradiction(f"the stamps of domain {self._domain!r}: {what}"),
            max_waiting=_MAX_WAITING,
        )
        self.restarts = batches.restarts
        self.names = batches.names

        reading: dict[int, StampsAssembler] = {}
        self._carry_out(effects, reading, assembler)

        while reading:
            moved = set[int]()
            for record in self._poll():
                if record.partition in moved:
                    continue  # it will be read again, after the records missing before it
                if record.partition in reading and (through_batch or record.offset < self._end(record.partition)):
                    batch = reading[record.partition].add(record.value, headers_of(record), offset=record.offset)
                    if batch is not None:
                        batches.admit(batch)
                        self.control_g = max(self.control_g, batch.control_g)
                        while (whole := batches.take(_ALL)) is not None:
                            yield whole
                            if whole.batch == through_batch:
                                batches.stop()
                        batches.regulate(0)
                        moved |= self._carry_out(effects, reading, assembler)

            through = [number for number in reading if not through_batch and self._is_through(number)]
            if not through_batch and batches.paused.issuperset(reading.keys() - through):
                through = list(reading)  # the paused partitions wait for others that have reached their end
            for number in through:
                self._transport.stop(Partition(self._topic, number))
                del reading[number]

    def _carry_out(
        self, effects: list[Effect], reading: dict[int, StampsAssembler], assembler: Callable[..., StampsAssembler]
    ) -> set[int]:
        """Carry out read effects, and return the partitions that were repositioned."""
        moved = set()
        for effect in effects:
            assert isinstance(effect, ReadStamps | RereadStamps | PauseStamps | ResumeStamps | StopStamps)
            at = Partition(self._topic, effect.partition)
            if isinstance(effect, ReadStamps | RereadStamps):
                if isinstance(effect, RereadStamps):
                    self.begins[effect.partition] = first_offset(self._transport, at)
                offset = effect.offset if isinstance(effect, ReadStamps) else self.begins[effect.partition]
                reading[effect.partition] = assembler(partition=effect.partition)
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
        """Return a partition's end offset at construction, or 0 if a split has created it since."""
        return self.ends.get(number, 0)

    def _poll(self) -> list[Record]:
        """Poll once and return the stamps records. Deleted cuts are skipped, because later ones replace them."""
        try:
            records = self._transport.poll(_WAIT_S)
        except EventsLost as error:
            cuts = Partition(DomainTopics(domain=self._domain).cuts, 0)
            if error.gone.keys() != {cuts.source}:
                raise
            self._transport.read(cuts, error.gone[cuts.source])
            records = []
        self._others([record for record in records if record.topic != self._topic], bool(records))
        return [record for record in records if record.topic == self._topic]
