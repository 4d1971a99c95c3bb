"""Wraps a librdkafka consumer and buffers its records per partition.

librdkafka fetches in the background, and all partitions feed one queue. We buffer records while their partition is
paused or its topic id is unconfirmed, because librdkafka's own pause discards fetched records and fetches them again.
A partition whose buffer is full is temporarily unassigned.

Messages are decoded column by column: `map` applies one method to a run of messages from one partition. A call from C
takes about 0.01 µs, and a call from Python several times as long (docs/adr/0027).
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import accumulate, chain, groupby, islice, repeat
from operator import is_, itemgetter, lt, methodcaller
from typing import Any, NamedTuple

from confluent_kafka import OFFSET_END, KafkaException, Message, TopicPartition
from kafka.errors import CorruptRecordError, KafkaError

from totalorder.kafka.base_transport import UNREADABLE
from totalorder.kafka.librdkafka.errors import END_OF_PARTITION, OFFSET_MISSING, translated
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Record, records_of

KEPT_RECORDS, KEPT_BYTES = 30_000, 6 << 20
"""The buffer limit across all partitions. A fetch returns up to 1 MB per partition, so with a smaller buffer even a
few partitions would have part of every fetch discarded and fetched again.
"""
_OVERDRAFT = 3
"""Each partition may exceed its share by a fetch. Beyond this many times KEPT_BYTES, paused ones lose their records."""
_MIN_KEPT = 200
_TIMES = 3
_ALL = 1 << 62
_LEADERS_S = 0.2
_OFFSET = itemgetter(Record._fields.index("offset"))
_TIME_MS = _VALUE = itemgetter(1)
"""Extracts the time from the result of a message's timestamp(), and the value from a header."""
headers_of = methodcaller("headers")
"""Returns a message's headers, or raises SystemError if a header name is not UTF-8. In that case confluent-kafka 2.16
sets an error and also returns a list with a null entry. Python checks for this in a call from C, but not at a hot call
site that it has specialized. A plain `message.headers()` would accept the list and crash the process.
"""
_OF: Any = Message
"""Message, untyped, for mapping its methods over many messages. Its type stubs allow each method to return None."""


@dataclass(slots=True, eq=False)
class _Flow:
    """The state of one partition being read.

    `fetched` is the offset after the last message from librdkafka, past any gap. Offsets before `confirmed` are known
    to belong to the expected topic id.
    """

    topic_id: str
    first: int
    fetched: int
    confirmed: int
    kept: list[Record] = field(default_factory=list)
    kept_bytes: int = 0
    is_paused: bool = False
    is_requested: bool = False
    """Whether the partition is assigned in librdkafka, or is about to be."""
    failure: KafkaError | None = None
    """The error that follows the buffered records."""
    missed: int | None = None
    """The missing offset, if that is the error."""
    leader_epoch: int | None = None
    """The leader epoch of the last fetched record."""
    after_record: int = -1
    """The offset after that record."""

    @property
    def next(self) -> int:
        """The offset after the last returned record, past any confirmed gap."""
        return min(self.kept[0].offset if self.kept else self.fetched, self.confirmed)

    def is_kept_beyond(self, share: int) -> bool:
        """Returns whether the buffer exceeds its limit when `share` partitions share the total."""
        return len(self.kept) > max(_MIN_KEPT, KEPT_RECORDS // share) or self.kept_bytes > KEPT_BYTES // share

    def keep(self, records: list[Record], size: int, leader_epoch: int | None) -> None:
        """Buffers the next records. `size` is their bytes, and `leader_epoch` is that of the last one."""
        self.kept += records
        self.kept_bytes += size
        self.fetched, self.leader_epoch = records[-1].offset + 1, leader_epoch
        self.after_record = self.fetched

    def take(self, limit: int, max_bytes: int) -> list[Record]:
        """Removes and returns confirmed records within both limits. One record may exceed `max_bytes`."""
        end = min(limit, len(self.kept))
        if self.fetched > self.confirmed:
            end = bisect_left(self.kept, self.confirmed, hi=end, key=_OFFSET)
        if self.kept_bytes > max_bytes and end > 1:
            sizes = accumulate(
                _bytes_of((each.key, each.value, *map(_VALUE, each.headers))) for each in self.kept[:end]
            )
            end = max(1, bisect_right(list(sizes), max_bytes))
        self.kept_bytes -= self.kept_bytes * end // len(self.kept)  # An estimate: measuring each record is slower.
        taken, self.kept = self.kept[:end], self.kept[end:]
        return taken


class FailedPartition(NamedTuple):
    """A partition that has failed and whose buffered records have all been returned.

    `offset` is the next offset to read, and `missed` is the missing offset, if that is the error. `leader_epoch` is
    that of the last record fetched since reading started at `first`, or None if there was none.
    """

    at: NamedPartition
    offset: int
    error: KafkaError
    missed: int | None
    first: int
    leader_epoch: int | None


class LibrdkafkaConsumer:
    """Reads topics by name. If `id_of` returns an id for a topic, its records are held back until `confirm`."""

    def __init__(
        self, consumer: Any, limit: int, id_of: Callable[[str], str], *, at_once_bytes: int = KEPT_BYTES
    ) -> None:
        """Takes up to `limit` records from librdkafka's queue at a time.

        `take` returns at most `at_once_bytes`, unless a single record is larger.
        """
        self._consumer, self._limit, self._id_of, self._at_once_bytes = consumer, limit, id_of, at_once_bytes
        self.ids: dict[str, str] = {}
        """Kafka's id of each topic read by name. A topic that is recreated under the same name gets a new id."""
        self._flows: dict[NamedPartition, _Flow] = {}
        self._full: dict[NamedPartition, _Flow] = {}
        """The partitions with buffered records, in the order in which they are served."""
        self._failed: set[NamedPartition] = set()
        self._assigned: set[NamedPartition] = set()
        """The partitions that are assigned in librdkafka."""
        self._known: set[str] = set()
        """The topics whose leaders librdkafka has been made to look up."""
        self._to_stop: set[NamedPartition] = set()
        self._to_start: set[NamedPartition] = set()
        self._doubtful: dict[NamedPartition, _Flow] = {}

    @property
    def next(self) -> Mapping[NamedPartition, int]:
        """For each partition being read, the offset after the last returned record."""
        return {at: flow.next for at, flow in self._flows.items()}

    @property
    def is_reading(self) -> bool:
        """Whether any partition is being read."""
        return bool(self._flows)

    @property
    def has_enough(self) -> bool:
        """Whether the unpaused partitions have more than a poll buffered, so more can stay in librdkafka's queue."""
        flows = [flow for flow in self._full.values() if not flow.is_paused]
        return any(len(flow.kept) > 2 * self._limit for flow in flows) or _kept_bytes(flows) > KEPT_BYTES

    def position(self, at: NamedPartition) -> int:
        """Returns the next offset to read, past any trailing gap. Sends no request."""
        return self._flows[at].next

    def positions_to_check(self) -> dict[NamedPartition, int]:
        """Returns the next fetch offset of each partition that has no buffered records."""
        return {at: flow.fetched for at, flow in self._flows.items() if not flow.kept}

    def read(self, at: NamedPartition, offset: int) -> None:
        """Starts or restarts reading the partition at `offset`, unpaused."""
        self.stop(at)
        topic_id = self._id_of(at.topic)
        flow = self._flows[at] = _Flow(topic_id, first=offset, fetched=offset, confirmed=offset if topic_id else _ALL)
        self._doubtful[at] = flow
        self._start(at, flow)

    def stop(self, at: NamedPartition) -> None:
        """Stops reading the partition."""
        if (flow := self._flows.pop(at, None)) is not None:
            for known in (self._full, self._doubtful):
                known.pop(at, None)
            self._failed.discard(at)
            self._stop(at, flow)

    def pause(self, at: NamedPartition) -> None:
        """Holds back the partition's records until `resume`."""
        self._flows[at].is_paused = True

    def resume(self, at: NamedPartition) -> None:
        """Ends `pause`."""
        if (flow := self._flows.get(at)) is not None:
            flow.is_paused = False
            if not (flow.is_requested or flow.kept or flow.failure):
                self._start(at, flow)

    def is_paused(self, at: NamedPartition) -> bool:
        """Returns whether the partition is paused."""
        return self._flows[at].is_paused

    def replace(self, consumer: Any) -> None:
        """Continues with another librdkafka consumer after the buffered records, and closes the current one."""
        former, self._consumer = self._consumer, consumer
        self._to_start = {at for at, flow in self._flows.items() if flow.is_requested}
        self._assigned, self._to_stop, self._known = set(), set(), set()
        former.close()
        self._apply_assignment()
        for at in self._assigned:
            flow = self._flows[at]
            if flow.leader_epoch is not None and flow.after_record == flow.fetched:
                # Unlike an assignment, a seek checks that the new leader has the last record (KIP-320).
                with suppress(KafkaException):
                    consumer.seek(TopicPartition(*at, flow.fetched, leader_epoch=flow.leader_epoch))

    def close(self) -> None:
        """Closes the connections."""
        self._consumer.close()

    # --- fetched records ----------------------------------------------------------------------------------------------

    def receive(self, timeout_s: float) -> int:
        """Buffers messages from librdkafka's queue, waiting up to `timeout_s` for the first. Returns their number."""
        self._apply_assignment()
        if not self._assigned and timeout_s == 0:
            return 0
        first = self._consumer.poll(timeout_s)
        if first is None:
            return 0
        more = self._consumer.consume(self._limit - 1, 0) if self._limit > 1 else []
        received: dict[NamedPartition, _Flow] = {}
        for messages in runs([first, *more]):
            self._note(messages, received)
        self._doubtful |= received
        self._balance(received)
        self._shed()
        return 1 + len(more)

    def replenish(self) -> int:
        """Calls `receive` without waiting, unless enough is buffered.

        With a backlog it receives several times, because each topic id check afterwards costs as much as 100 records.
        """
        received = 0
        for _ in range(0 if self.has_enough else _TIMES):
            received += (more := self.receive(0))
            if more < self._limit:
                break
        return received

    def _note(self, messages: Sequence[Any], received: dict[NamedPartition, _Flow]) -> None:
        """Handles a run of messages from one partition, or a single error message."""
        topic, number, error = messages[0].topic(), messages[0].partition(), messages[0].error()
        flow = self._flows.get((topic, number))  # type: ignore[call-overload]
        if flow is None or not flow.is_requested:
            if error is not None and topic is not None and number is None:
                self._fail([at for at in self._flows if at.topic == topic], error)
            return
        at, offset = NamedPartition(topic, number), messages[0].offset()
        if error is None:
            if fresh := at_or_after(messages, flow.fetched):
                self._keep(at, flow, fresh)
                received[at] = flow
        elif error.code() != END_OF_PARTITION:
            self._fail([at], error, offset if error.code() == OFFSET_MISSING else None)
        elif offset > flow.fetched:
            flow.fetched = offset
            received[at] = flow

    def _keep(self, at: NamedPartition, flow: _Flow, messages: Sequence[Any]) -> None:
        """Decodes and buffers messages, stopping at the first one that cannot be decoded."""
        given: list[list[tuple[str, bytes | None]] | None] = []
        try:
            given.extend(map(headers_of, messages))
        except SystemError as error:  # `given` holds the headers of the earlier messages.
            flow.failure = CorruptRecordError(str(error.__cause__ or error))
            self._failed.add(at)
            self._stop(at, flow)
        if not given:
            return
        headers = [tuple(found or ()) for found in given] if any(given) else [()] * len(given)
        readable = messages[: len(headers)]
        offsets, times = map(_OF.offset, readable), map(_OF.timestamp, readable)
        keys, values = list(map(_OF.key, readable)), list(map(_OF.value, readable))
        records = records_of(at, flow.topic_id, offsets, keys, values, headers, map(_TIME_MS, times))
        if not flow.kept:
            self._full[at] = flow
        size = _bytes_of(chain(keys, values)) + _bytes_of(map(_VALUE, chain.from_iterable(headers)))
        flow.keep(records, size, readable[-1].leader_epoch())

    def _fail(self, places: Iterable[NamedPartition], error: Any, missed: int | None = None) -> None:
        for at in places:
            flow = self._flows[at]
            flow.failure, flow.missed = translated(error), missed
            self._failed.add(at)
            if isinstance(flow.failure, UNREADABLE):  # librdkafka would continue after the batch.
                self._stop(at, flow)

    def failed(self) -> FailedPartition | None:
        """Returns a failed partition whose buffered records have all been returned, if there is one."""
        for at in [at for at in self._failed if not self._flows[at].kept]:
            flow = self._flows[at]
            # librdkafka repeats a missing-offset error even if reading has since resumed past that offset.
            if flow.missed is not None and flow.missed < flow.fetched:
                self._failed.discard(at)
                flow.failure = flow.missed = None
            elif flow.failure is not None:
                return FailedPartition(at, flow.fetched, flow.failure, flow.missed, flow.first, flow.leader_epoch)
        return None

    def again(self, at: NamedPartition) -> None:
        """Tries to fetch a failed partition once more."""
        if (flow := self._flows.get(at)) is not None:
            self._failed.discard(at)
            flow.failure = flow.missed = None
            self._stop(at, flow)
            self._start(at, flow)

    def take(self, limit: int) -> list[Record]:
        """Returns up to `limit` confirmed records, in offset order per partition. Serves partitions round-robin."""
        found: list[Record] = []
        served, bytes_left = [], self._at_once_bytes
        for at, flow in list(self._full.items()):
            if flow.is_paused or flow.kept[0].offset >= flow.confirmed:
                continue
            del self._full[at]
            bytes_left -= flow.kept_bytes
            found += flow.take(limit - len(found), bytes_left + flow.kept_bytes)
            bytes_left += flow.kept_bytes
            served.append(at)
            if flow.kept:
                self._full[at] = flow
            if len(found) >= limit or bytes_left <= 0:
                break
        self._balance(served)
        return found

    # --- topic ids ----------------------------------------------------------------------------------------------------

    @property
    def is_drained(self) -> bool:
        """Whether all records that were received have been returned."""
        return not self._full

    @property
    def doubtful(self) -> set[str]:
        """The topics that have received messages since the last call of `doubts`."""
        return {at.topic for at in self._doubtful}

    def doubts(self) -> "Doubts":
        """Takes the fetch positions to confirm. Pass them to `confirm` if a later request finds the same topic ids."""
        taken = [(at, flow, flow.fetched) for at, flow in self._doubtful.items()]
        self._doubtful = {}
        return taken

    def doubt(self, doubts: "Doubts") -> None:
        """Puts back positions that could not be confirmed."""
        self._doubtful = {at: flow for at, flow, _ in doubts if self._flows.get(at) is flow} | self._doubtful

    def confirm(self, doubts: "Doubts") -> None:
        """Confirms the positions, except for partitions that were stopped or restarted in the meantime."""
        for at, flow, fetched in doubts:
            if self._flows.get(at) is flow:
                flow.confirmed = max(flow.confirmed, fetched)

    # --- assignment ---------------------------------------------------------------------------------------------------

    def _balance(self, places: Iterable[NamedPartition]) -> None:
        """Stops fetching those partitions whose buffer is full, and resumes those that have space again."""
        share = max(1, len(self._full))
        for at in places:
            flow = self._flows[at]
            if flow.is_requested:
                if flow.is_kept_beyond(share):
                    self._stop(at, flow)
            elif flow.failure is None and not flow.is_kept_beyond(2 * share):
                self._start(at, flow)

    def _shed(self) -> None:
        """Discards the records of paused partitions while too much is buffered. `resume` fetches them again."""
        excess = _kept_bytes(self._full.values()) - _OVERDRAFT * KEPT_BYTES
        for at, flow in list(self._full.items()) if excess > 0 else ():
            if flow.is_paused and excess > 0:
                excess -= flow.kept_bytes
                self.read(at, flow.next)
                self.pause(at)
                self._stop(at, self._flows[at])

    def _start(self, at: NamedPartition, flow: _Flow) -> None:
        flow.is_requested = True
        self._to_start.add(at)

    def _stop(self, at: NamedPartition, flow: _Flow) -> None:
        flow.is_requested = False
        self._to_start.discard(at)
        if at in self._assigned:
            self._to_stop.add(at)

    def _apply_assignment(self) -> None:
        """Applies all assignment changes. A restarted partition is unassigned first, to discard its old messages."""
        if self._to_stop:
            self._consumer.incremental_unassign([TopicPartition(*at) for at in self._to_stop])
            self._assigned -= self._to_stop
            self._to_stop = set()
        if self._to_start:
            self._find_leaders(self._to_start)
            started = [TopicPartition(*at, self._flows[at].fetched) for at in self._to_start]
            self._consumer.incremental_assign(started)
            self._assigned |= self._to_start
            self._to_start = set()

    def _find_leaders(self, places: Iterable[NamedPartition]) -> None:
        """Makes librdkafka look up the leaders of new topics now, instead of at its next once-a-second scan.

        An end-offset request triggers the lookup; its result is unused. If it times out, the lookup continues.
        """
        news = {at.topic: TopicPartition(*at, OFFSET_END) for at in places if at.topic not in self._known}
        if news:
            self._known |= news.keys()
            with suppress(KafkaException):
                self._consumer.offsets_for_times(list(news.values()), timeout=_LEADERS_S)


Doubts = list[tuple[NamedPartition, _Flow, int]]
"""Partitions, each with its current state object and the offset after its last fetched message."""


def runs(messages: Sequence[Any]) -> Iterator[Sequence[Any]]:
    """Splits messages into runs from one partition. Each error message is a run of its own."""
    if not messages:
        return
    topics, partitions = list(map(_OF.topic, messages)), list(map(_OF.partition, messages))
    are_records = list(map(is_, map(_OF.error, messages), repeat(None)))  # An error does not support `== None`.
    if all(are_records) and topics.count(topics[0]) == partitions.count(partitions[0]) == len(messages):
        yield messages
        return
    whence = zip(topics, partitions, are_records, strict=True)
    begin = 0
    for (*_, is_record), run in groupby(whence):
        end = begin + len(list(run))
        step = end - begin if is_record else 1
        for at in range(begin, end, step):
            yield messages[at : at + step]
        begin = end


def at_or_after(messages: Sequence[Any], offset: int) -> Sequence[Any]:
    """Returns the messages at or after `offset`, dropping any whose offset does not increase."""
    offsets = list(map(_OF.offset, messages))
    if offsets[0] >= offset and all(map(lt, offsets, islice(offsets, 1, None))):
        return messages
    reached = accumulate(offsets, max, initial=offset - 1)
    return [message for message, at, before in zip(messages, offsets, reached, strict=False) if at > before]


def _kept_bytes(flows: Iterable[_Flow]) -> int:
    return sum(flow.kept_bytes for flow in flows)


def _bytes_of(payloads: Iterable[bytes | None]) -> int:
    """Returns the total size of the keys and values."""
    return sum(map(len, filter(None, payloads)))
