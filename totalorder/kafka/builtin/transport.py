"""The default Transport. kafka-python connects and logs in, and `totalorder.kafka.fetching` reads."""

import math
import sys
import time
from collections.abc import Collection, Mapping
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from kafka.errors import (
    CorruptRecordError,
    LogTruncationError,
    OffsetOutOfRangeError,
)

from totalorder.errors import BrokerUnavailable, EventsLost
from totalorder.kafka.base_transport import (
    MANY_BYTES,
    POLL_RECORDS,
    PROMPT_BYTES,
    PROMPT_S,
    SLICE_S,
    KafkaTransport,
    TopicDescription,
    is_lively,
)
from totalorder.kafka.block import Fetched
from totalorder.kafka.config import server_list
from totalorder.kafka.connection.broker import Connector
from totalorder.kafka.errors import ABSENT_CODES, raise_for_code
from totalorder.kafka.fetching.buffers import Buffers
from totalorder.kafka.fetching.closing import close_sessions
from totalorder.kafka.fetching.fetcher import Fetcher, wait
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.topic_ids import CERTAIN_S, RECHECK_S
from totalorder.kafka.transport import Partition, Record

_BLOCK_RECORDS = 8_000
_BLOCKS_BYTES, _RECORDS_BYTES = 8 << 20, 4 << 20
"""The most bytes of events that a poll returns as blocks and as records, unless a single record is larger."""
_LONGEST_WAIT_S = 0.5
"""How often a poll checks for silent brokers."""


class BuiltinTransport(KafkaTransport):
    """Implements Transport with kafka-python. During an outage, a call can exceed its timeout by a few seconds.

    Records of `prompt` topics are returned as soon as they arrive. Others take up to about 50 ms, or 200 ms with 1,000
    partitions. After an idle second, the first record of a newly assigned partition may take half a second.
    """

    def _connect(self) -> tuple[Any, Buffers, Buffers]:
        """See KafkaTransport."""
        server_list(self._servers)  # raises SettingsError
        connector = Connector(self._servers, self._kafka)
        settings = self._kafka = dict(self._kafka)
        at_once = FetchLimits.of(settings, wait_ms=round(PROMPT_S * 1000))
        leisurely = FetchLimits.of(
            settings, wait_ms=round(SLICE_S * 1000), min_bytes=MANY_BYTES, **self._pacing(settings)
        )
        self._leaders = Leaders(self._servers, settings, at_once)
        self._first, self._others = Buffers(lambda _topic: ""), Buffers(lambda topic: self._by_id.id_of(topic))
        self._fetchers = (
            Fetcher(self._first, at_once, self._leaders, connector, lambda _topics: True),
            self._events_fetcher(self._others, leisurely, self._leaders, connector, self._confirm),
        )
        self._received_at, self._others_asked, self._check_at = time.monotonic(), -math.inf, -math.inf
        self._is_interrupted = False
        self._reported: set[str] = set()
        """The topics, read by name, whose deletion has been raised."""
        return self._connect_admin(), self._first, self._others

    def _events_fetcher(self, *arguments: Any) -> Fetcher:
        return Fetcher(*arguments)

    def _pacing(self, _kafka: Mapping[str, str], /) -> dict[str, Any]:
        """Returns further FetchLimits for the fetches of events."""
        return {}

    # --- requests -----------------------------------------------------------------------------------------------------

    def _described(self, topics: Collection[str]) -> dict[str, TopicDescription]:
        """See KafkaTransport."""
        found = self._admin.topic_metadata(topics) if topics else []
        for topic in found:
            if topic.error_code not in ABSENT_CODES:
                raise_for_code(topic.error_code, f"describing topic {topic.name}")
        return {
            topic.name: TopicDescription(str(topic.topic_id), len(topic.partitions))
            for topic in found
            if topic.error_code == 0
        }

    # --- reading ------------------------------------------------------------------------------------------------------

    def read(self, partition: Partition, offset: int) -> None:
        """See Transport. Once a topic's deletion was reported, its name stands for the next topic of that name."""
        if partition.topic in self._reported:
            reader = self._reader(partition.topic)
            if all(at.topic != partition.topic or at.partition == partition.number for at in reader.next):
                self._reported.remove(partition.topic)
                reader.ids.pop(partition.topic, None)
        super().read(partition, offset)

    def poll(self, timeout_s: float) -> list[Record]:
        """See Transport."""
        found = self._polled(partial(self._poll, self._limit, self._limit, _RECORDS_BYTES), timeout_s)
        return [record for at, block in found for record in block.records(at)]

    def poll_blocks(self, timeout_s: float) -> Fetched:
        """Like `poll`, but returns blocks, with up to `max_poll_records` events of each partition.

        Unless that limit is below its default, a block may exceed it. The rest of a fetched block would stay in memory
        anyway, and dividing the block copies it.
        """
        each = self._limit if self._limit < POLL_RECORDS else max(self._limit, _BLOCK_RECORDS)
        return self._polled(partial(self._poll, each, sys.maxsize, _BLOCKS_BYTES), timeout_s)

    def _poll(self, each: int, total: int, total_bytes: int, timeout_s: float) -> Fetched:
        """Events usually wait for their stamps, so they come after the prompt topics, unless they have waited long."""
        if self._closed:
            raise BrokerUnavailable(f"The connections to the Kafka broker at {self._servers} are closed")
        self._check_ids()
        self._fetch(timeout_s)
        self._raise_failed(self._first)
        now = time.monotonic()
        if takes_events := not self._first.ready or now - self._others_asked >= SLICE_S:
            self._others_asked = now
            self._raise_failed(self._others)
        self._is_interrupted = True
        found = self._first.take(self._limit, self._limit, PROMPT_BYTES) if self._first.ready else []
        if takes_events and self._others.ready:
            found += self._others.take(each, total, total_bytes)
        self._is_interrupted = False
        if found:
            self._received_at = now
        return found

    def _fetch(self, timeout_s: float) -> None:
        """Exchanges requests and responses, and waits briefly if there is nothing to return."""
        if self._is_interrupted:  # An exception, perhaps from a signal handler, has left a step half done.
            self._leaders.topics.clear()
            for fetcher in self._fetchers:
                fetcher.reset()
        self._is_interrupted = True
        now = time.monotonic()
        is_checking = self._by_id.is_waiting or any(fetcher.missing for fetcher in self._fetchers)
        until = now + min(timeout_s, RECHECK_S if is_checking else _LONGEST_WAIT_S)
        active = [fetcher for fetcher in self._fetchers if fetcher.buffers.flows or fetcher.buffers.changed]
        while True:
            due_at = min(self._step(active, now), self._leaders.step(now), until)
            if self._first.has_result() or self._others.has_result():
                due_at = until = now
            self._is_interrupted = False
            ready = wait(active, due_at - now)
            self._is_interrupted, now = True, time.monotonic()
            if ready or now >= until:
                break

        for fetcher in active:
            fetcher.receive(ready, now)
        if ready:
            self._step(active, now)
        self._is_interrupted = False

    def _step(self, fetchers: list[Fetcher], now: float) -> float:
        due_at, is_idle = math.inf, not is_lively(self._received_at)
        for fetcher in fetchers:
            fetcher.handle_responses(now)
            due_at = min(due_at, fetcher.send(now, is_idle=is_idle))
        return due_at

    def _confirm(self, topics: Collection[str]) -> bool:
        """See Fetcher."""
        return self._identify({topic for topic in topics if self._by_id.id_of(topic)})

    def _check_ids(self) -> None:
        """Looks up the topics that wait to be read by id, and those that the metadata no longer shows."""
        self._identify(self._by_id.due)
        if (now := time.monotonic()) < self._check_at:
            return
        self._check_at = now + RECHECK_S
        for fetcher in self._fetchers:
            if fetcher.missing and (names := fetcher.missing.keys() & {at.topic for at in fetcher.buffers.next}):
                by_id = names & self._by_id.names
                self._identify(by_id)
                if any(now - fetcher.missing[name] >= CERTAIN_S for name in names - by_id):
                    with suppress(BrokerUnavailable):  # `_probe` times an outage.
                        self._once(self._check_topics)

    def _check_topics(self) -> None:
        try:
            super()._check_topics()
        except EventsLost:
            self._reported.update(*(fetcher.missing for fetcher in self._fetchers))
            raise

    def _raise_failed(self, buffers: Buffers) -> None:
        """Raises a partition's error. A loss is raised until the partition is moved, and other errors are retried."""
        if not buffers.failures or not buffers.failed():
            return
        if not self._identify(self._by_id.names):
            time.sleep(SLICE_S)
            return
        if not (failed := buffers.failed()):  # Their topics were deleted.
            return
        error = buffers.failures[failed[0]]
        offsets = {flow.at: flow.fetched for flow in failed if type(buffers.failures[flow]) is type(error)}
        if isinstance(error, LogTruncationError):
            error = LogTruncationError(dict.fromkeys(offsets))
        elif isinstance(error, OffsetOutOfRangeError):
            error = OffsetOutOfRangeError(offsets)
        elif not isinstance(error, CorruptRecordError):
            for at in offsets:
                buffers.rewind(buffers.flows[at])
        if (explained := self._explained(error, offsets)) is not None:
            raise explained from error

    def _check_answers(self) -> None:
        """See KafkaTransport. The fetches show it, so this sends no request."""
        now = time.monotonic()  # Decoding one response can take long, while another waits unread.
        self._fetch(0)
        for fetcher in self._fetchers:
            if (error := fetcher.trouble(now)) is not None:
                raise error

    def close(self) -> None:
        """See Transport."""
        if self._closed:
            return
        self._closed = True
        with ExitStack() as ends:
            for fetcher in self._fetchers:
                ends.callback(fetcher.reset)
            ends.callback(self._leaders.close)
            ends.callback(self._admin.close)
            ends.callback(self._writers.close)
            if not self._is_interrupted:
                close_sessions(link for fetcher in self._fetchers for link in fetcher.connections)
