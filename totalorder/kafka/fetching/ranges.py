"""Fetches exact offset ranges of many partitions, batch after batch, on the caller's thread.

A fetch asks only for offsets that are known to exist, so no long poll delays the next batch. Records after a range are
kept for the next one. With a backlog, one more fetch stays in flight between two batches.
"""

import time
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Literal, NamedTuple

from kafka.errors import AuthorizationError, LogTruncationError, OffsetOutOfRangeError

from totalorder.errors import Error, SettingsError
from totalorder.kafka.block import Fetched
from totalorder.kafka.connection.broker import Connector
from totalorder.kafka.decoding.damage import CorruptBatch
from totalorder.kafka.fetching.buffers import Buffers, Flow
from totalorder.kafka.fetching.fetcher import Fetcher, wait
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition

IDLE_S = 10.0
"""Records that were kept for longer are fetched again."""
FORGOTTEN_S = 600.0
"""A topic that is unused for this long is released, so that its metadata is no longer requested."""
SPARED_BATCHES = 50
"""How many batches skip the read-ahead after one was wasted because another process got the next range."""
_DEFAULTS = {
    "wait_ms": 50,
    "checks_names": False,
    "max_partition_fetch_bytes": 2 << 20,
    "receive_message_max_bytes": 1_000_000_000,
}


class Failure(NamedTuple):
    """A permanent error within a partition's range. "removed" means that Kafka no longer has the next offset."""

    partition: Partition
    kind: Literal["removed", "damaged", "unauthorized", "other"]
    reason: str
    offsets: range = range(0)
    """The damaged offsets within the range."""


class _Used(NamedTuple):
    """Where a partition's last range ends, and when it was requested."""

    end: int
    at_s: float


class RangeFetcher:
    """Call `start`, and then `poll` until `unread` is empty. Only a batch that got that far leaves any state.

    Header names need not be UTF-8. `check_ids` gets the ids of topics whose records a broker before Kafka 3.1 has
    returned by name, before they are used. It returns the topics that no longer have that id, or raises.
    """

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str],
        check_ids: Callable[[Mapping[str, str]], Collection[str]],
    ) -> None:
        """Connects on first use. Raises SettingsError."""
        self._connector, self._check_ids = Connector(bootstrap_servers, kafka), check_ids
        # The records exist already, so waiting for more bytes only adds latency. Every fetch changes every offset, so
        # a fetch session saves nothing.
        limits = FetchLimits.of(kafka, **_DEFAULTS)
        self._limits = replace(limits, fetch_min_bytes=1, enable_incremental_fetch_sessions=False)
        self._leaders = Leaders(bootstrap_servers, kafka, self._limits)
        self._spared, self._tidy_at = 0, 0.0
        self._start_empty()

    def _start_empty(self) -> None:
        self._ids: dict[str, str] = {}
        self._used: dict[NamedPartition, _Used] = {}
        self._ends: dict[Flow, int] = {}
        """The end of each incomplete range. All other partitions are paused."""
        self._buffers = Buffers(self._ids.__getitem__)
        self._fetcher = Fetcher(self._buffers, self._limits, self._leaders, self._connector, self._confirm)
        self._leaders.topics.clear()
        self._is_interrupted = False

    def close(self) -> None:
        """Closes the connections."""
        self._fetcher.reset()
        self._leaders.close()

    # --- partitions ---------------------------------------------------------------------------------------------------

    def start(self, ranges: Mapping[Partition, range]) -> None:
        """Starts a batch. A topic with an empty id is read by name."""
        if self._ends or self._is_interrupted:
            self._fetcher.reset()
            self._start_empty()
        self._is_interrupted, self._spared, now = True, max(0, self._spared - 1), time.monotonic()
        self._tidy({partition.topic: partition.topic_id for partition in ranges}, now)
        for partition, offsets in ranges.items():
            if offsets:
                self._assign(NamedPartition.of(partition), offsets, now)
        self._is_interrupted = False

    def _tidy(self, ids: Mapping[str, str], now: float) -> None:
        """Releases the partitions of deleted and recreated topics, and periodically the unused ones."""
        recreated = {name for name, topic_id in ids.items() if self._ids.get(name, topic_id) != topic_id}
        self._release(recreated | (self._fetcher.missing.keys() - ids.keys()))
        if now >= self._tidy_at:
            self._tidy_at = now + FORGOTTEN_S
            recent = {at.topic for at, used in self._used.items() if now - used.at_s < FORGOTTEN_S}
            self._release(self._ids.keys() - recent)
        self._ids.update(ids)

    def _release(self, topics: Collection[str]) -> None:
        for at in [at for at in self._used if at.topic in topics] if topics else ():
            self._buffers.stop(at)
            del self._used[at]
        for name in topics:
            self._ids.pop(name, None)
            self._buffers.ids.pop(name, None)

    def _assign(self, at: NamedPartition, offsets: range, now: float) -> None:
        buffers, used = self._buffers, self._used.get(at)
        if used is None or used.end != offsets.start:
            if used is not None and buffers.flows[at].until > used.end:
                self._spared = SPARED_BATCHES
            buffers.read(at, offsets.start)
        elif buffers.flows[at] in buffers.failures or now - used.at_s > IDLE_S:  # An error may be out of date.
            buffers.rewind(buffers.flows[at])
        buffers.resume(at)
        flow, self._used[at] = buffers.flows[at], _Used(offsets.stop, now)
        flow.until = self._ends[flow] = offsets.stop

    def _confirm(self, topics: Collection[str]) -> bool:
        """See Fetcher."""
        self._release(self._check_ids({name: self._ids[name] for name in topics if self._ids.get(name)}))
        return True

    # --- records ------------------------------------------------------------------------------------------------------

    @property
    def unread(self) -> dict[Partition, int]:
        """The first unread offset of each incomplete range."""
        return {flow.partition: self._buffers.next[flow.at] for flow in self._ends}

    def poll(self, timeout_s: float) -> Fetched:
        """Returns the available records within the ranges. Without any, it waits for a broker up to the timeout.

        Raises SettingsError if the first login is refused.
        """
        self._is_interrupted = True
        fetcher, now = self._fetcher, time.monotonic()
        if not (found := self._take()) and self._ends:
            due_at = min(fetcher.send(now, is_idle=False), self._leaders.step(now), now + timeout_s)
            if isinstance(self._leaders.failure, SettingsError):
                error, self._leaders.failure = self._leaders.failure, None
                raise error
            has_answer = any(link.answer is not None for link in fetcher.connections)
            fetcher.receive(wait([fetcher], 0 if has_answer else due_at - now), time.monotonic())
            fetcher.handle_responses(time.monotonic())
            found = self._take()
        self._is_interrupted = False
        return found

    def _take(self) -> Fetched:
        """Sends the next fetch first, so that the broker works while the caller does."""
        buffers, found, complete = self._buffers, [], []
        for flow, end in self._ends.items():
            if flow.blocks:
                found += [(flow.partition, block) for block in buffers.take_below(flow, end)]
                if not self._spared and flow.stable_offset > flow.fetched:
                    flow.until = max(end, flow.stable_offset)
            if buffers.next[flow.at] >= end:
                complete.append(flow)
        if found:
            self._fetcher.send(time.monotonic(), is_idle=False)
        for flow in complete:
            del self._ends[flow]
            buffers.pause(flow.at)
        return found

    # --- health -------------------------------------------------------------------------------------------------------

    def failure(self) -> Failure | None:
        """Returns the error of a range that cannot be completed, if there is one."""
        for flow in self._buffers.failed():
            error = self._buffers.failures[flow]
            if isinstance(error, LogTruncationError):
                return Failure(flow.partition, "removed", f"the log was truncated before offset {flow.fetched}")
            if isinstance(error, OffsetOutOfRangeError):
                return Failure(flow.partition, "removed", f"offset {flow.fetched} is out of range")
            if isinstance(error, CorruptBatch):
                offsets = range(error.offsets.start, min(error.offsets.stop, self._ends[flow]))
                return Failure(flow.partition, "damaged", error.args[0], offsets)
            is_refused = isinstance(error, AuthorizationError)
            return Failure(flow.partition, "unauthorized" if is_refused else "other", type(error).__name__)
        return None

    def skip(self, damage: Failure) -> None:
        """Continues after the damaged offsets that `failure` has just returned."""
        flow = self._buffers.flows[NamedPartition.of(damage.partition)]
        self._buffers.rewind(flow)
        self._buffers.keep(flow, None, damage.offsets.stop)

    @property
    def missing(self) -> Collection[str]:
        """The topics that the latest metadata lacks, or shows with another id. Its broker may only be lagging."""
        return self._fetcher.missing

    def trouble(self) -> Error | str | None:
        """Returns why fetching is stalled, if that is known."""
        trouble = self._fetcher.trouble(time.monotonic())
        return self._leaders.failure or (None if trouble is None else str(trouble.args[0]))
