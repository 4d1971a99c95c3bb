"""Reads the committed records in offset ranges of the domain's internal topics."""

import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, Self

from kafka.errors import LogTruncationError, OffsetOutOfRangeError, TopicAuthorizationFailedError

from totalorder.errors import BrokerUnavailable, Error, EventsLost, SettingsError
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.config import ConnectionSettings
from totalorder.kafka.connection.broker import Connector
from totalorder.kafka.connection.metadata import Asked, MetadataClient, TopicGone
from totalorder.kafka.connection.protocol import Ints
from totalorder.kafka.fetching.buffers import Buffers, Flow
from totalorder.kafka.fetching.fetcher import Fetcher, wait
from totalorder.kafka.fetching.leaders import Leaders
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.kafka_python.clients import explained
from totalorder.kafka.log.errors import ReadDenied, timed_out
from totalorder.kafka.topic_ids import CERTAIN_S, NamedPartition
from totalorder.kafka.transport import Record

Ranges = Mapping[NamedPartition, tuple[int, int]]
"""The start offset and exclusive end offset of each partition."""
_WAIT_S = 0.1
"""The longest single wait, so that a caller's request to stop is noticed."""
_POLL_RECORDS = 500
"""A poll takes up to this many records of each partition."""


class LogReader:
    """Connects on first use, and fetches only within its calls. Starting a read ends the previous one. Not thread-safe.

    Its methods raise BrokerUnavailable after `timeout_s` without progress. They call `check` while they wait, which may
    raise. `limits` are defaults for FetchLimits.
    """

    def __init__(
        self,
        servers: str,
        kafka: Mapping[str, str],
        timeout_s: float,
        check: Callable[[], None] = lambda: None,
        **limits: Any,
    ) -> None:
        self._servers, self._timeout_s, self._check = servers, timeout_s, check
        self._metadata, self._logins = MetadataClient(servers, kafka, timeout_s=timeout_s), history_of(servers, kafka)
        chosen = FetchLimits.of(kafka, wait_ms=round(_WAIT_S * 1000), checks_names=False, **limits)
        # A fetch session would save little on so few partitions, and would take a slot in the broker's cache.
        chosen = replace(chosen, enable_incremental_fetch_sessions=False)
        self._buffers, self._leaders = Buffers(lambda _topic: ""), Leaders(servers, kafka, chosen)
        self._fetcher = Fetcher(self._buffers, chosen, self._leaders, Connector(servers, kafka), lambda _topics: True)
        self._waiting_since_s = 0.0

    @classmethod
    def of(cls, settings: ConnectionSettings) -> Self:
        """Returns a reader that times out after `broker_timeout_s`."""
        return cls(settings.bootstrap_servers, settings.kafka, settings.broker_timeout_s)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections."""
        self._fetcher.reset()
        self._leaders.close()
        self._metadata.close()

    def held(self, partitions: Mapping[str, int]) -> Ranges:
        """Returns the committed range of every partition. `partitions` maps each topic to its partition count."""
        asked = [NamedPartition(topic, number) for topic, count in partitions.items() for number in range(count)]
        begins, ends = _offsets(self._metadata.earliest, asked), self.ends(asked)
        return {at: (begins[at], ends[at]) for at in asked}

    def ends(self, partitions: Sequence[NamedPartition]) -> dict[NamedPartition, int]:
        """Returns the offset after the committed records of each partition."""
        return _offsets(self._metadata.ends, partitions)

    def records(
        self, ranges: Ranges, *, trimmed: bool = False, is_ahead: Callable[[NamedPartition], bool] = lambda _at: False
    ) -> Iterator[Record]:
        """Yields the committed records of the ranges, in order within each partition.

        Raises EventsLost if Kafka no longer has a record. Set `trimmed` if a running sequencer may delete the oldest
        records at any time, and they are skipped instead. A partition is paused while it `is_ahead`, and the read ends
        early if all unfinished partitions are.
        """
        buffers = self._buffers
        self._start({NamedPartition(*at): begin for at, (begin, end) in ranges.items() if begin < end})
        while buffers.flows:
            for at in buffers.flows:
                (buffers.pause if is_ahead(at) else buffers.resume)(at)
            if all(flow.is_paused for flow in buffers.flows.values()):
                return
            before = dict(buffers.next)
            try:
                found = self._poll(_WAIT_S)
            except EventsLost as error:
                if not trimmed:
                    raise
                found = self._skip_deleted(error)
            yield from (
                record for record in found if record.offset < ranges[NamedPartition(record.topic, record.partition)][1]
            )
            # The position advances past aborted records and transaction markers without returning a record.
            if buffers.next != before:
                self._waiting_since_s = time.monotonic()
            elif time.monotonic() > self._waiting_since_s + self._timeout_s:
                raise self._timed_out(ranges)
            for at in [at for at, offset in buffers.next.items() if offset >= ranges[at][1]]:
                buffers.stop(at)

    def first_times(self, ranges: Ranges, deadline: float) -> dict[NamedPartition, int | None]:
        """Returns the timestamp of each range's first record, or None if it has only markers and aborted records.

        Leaves out the ranges that are unread at the monotonic `deadline`, or when a record turns out to be deleted.
        """
        found: dict[NamedPartition, int | None] = {}
        with suppress(EventsLost, BrokerUnavailable):
            for record in self.records(ranges, is_ahead=lambda at: at in found or time.monotonic() >= deadline):
                found.setdefault(NamedPartition(record.topic, record.partition), record.timestamp_ms)
        return {at: None for at in ranges if at not in self._buffers.flows} | found

    def follow(self, at: NamedPartition, offset: int) -> list[Record]:
        """Returns the next records from `offset` on, or none if none arrives within a tenth of a second."""
        if self._buffers.next != {at: offset}:
            self._start({at: offset})
        until_s = time.monotonic() + _WAIT_S
        while (left_s := until_s - time.monotonic()) > 0:
            if found := self._poll(left_s):
                self._waiting_since_s = time.monotonic()
                return found
        return []

    def _start(self, offsets: Mapping[NamedPartition, int]) -> None:
        for at in list(self._buffers.flows):
            self._buffers.stop(at)
        for at, offset in offsets.items():
            self._buffers.read(at, offset)
        self._waiting_since_s = time.monotonic()

    def _poll(self, timeout_s: float) -> list[Record]:
        """Returns buffered records, or else takes one step of fetching. Raises a partition's error."""
        self._check()
        buffers, fetcher = self._buffers, self._fetcher
        if not buffers.ready:
            fetcher.handle_responses(now := time.monotonic())
            due_at = min(fetcher.send(now, is_idle=False), self._leaders.step(now), now + timeout_s)
            if not buffers.ready:
                self._raise_failure(now)
                fetcher.receive(wait([fetcher], due_at - now), time.monotonic())
                fetcher.handle_responses(time.monotonic())
        blocks = buffers.take(_POLL_RECORDS, sys.maxsize, sys.maxsize)
        return [record for at, block in blocks for record in block.records(at)]

    def _raise_failure(self, now: float) -> None:
        if isinstance(self._leaders.failure, SettingsError):
            raise self._leaders.failure
        for flow in self._buffers.failed():
            error = self._buffers.failures[flow]
            if isinstance(error, OffsetOutOfRangeError | LogTruncationError):
                raise _lost(flow)
            if isinstance(error, TopicAuthorizationFailedError):
                raise ReadDenied(flow.at.topic)
            raise explained(self._servers, error) from error
        for (topic, _), flow in self._buffers.flows.items():
            is_missing = now >= max(self._fetcher.missing.get(topic, now), self._waiting_since_s) + CERTAIN_S
            if is_missing and self._metadata.deleted({topic: self._buffers.ids.get(topic, "")}):
                raise _lost(flow)

    def _skip_deleted(self, error: EventsLost) -> list[Record]:
        """Moves the partitions past deleted records. Any other loss becomes BrokerUnavailable, for a fresh start."""
        starts = _offsets(self._metadata.earliest, list(self._buffers.next))
        moved = {at: start for at, start in starts.items() if start > self._buffers.next[at]}
        if not moved:
            raise BrokerUnavailable(error.what, remedy=error.remedy) from error
        for at, start in moved.items():
            self._buffers.read(at, start)
        return []

    def _timed_out(self, ranges: Ranges) -> BrokerUnavailable:
        missing = ", ".join(f"{at.topic}[{at.partition}] before offset {ranges[at][1]}" for at in self._buffers.flows)
        return timed_out(
            f"Read timed out: Kafka at {self._servers} sent nothing for {self._timeout_s:g} s of {missing}",
            self._leaders.failure or self._fetcher.trouble(time.monotonic()),
            self._logins,
            "Check the broker, and check for a hanging transaction. It is safe to restart",
        )


def _lost(flow: Flow) -> Error:
    return EventsLost(
        f"Kafka no longer has offset {flow.fetched} of {flow.at.topic}[{flow.at.partition}]: it was trimmed, truncated "
        "or deleted",
        remedy="Start again to continue with the records that are left",
    )


def _offsets(request: Callable[[Asked], Ints], partitions: Sequence[NamedPartition]) -> dict[NamedPartition, int]:
    """A missing topic counts as an outage. On retry, a caller that looks up its topics learns if it was deleted."""
    try:
        return dict(zip(partitions, request(partitions).tolist(), strict=True))
    except TopicGone as error:
        raise BrokerUnavailable(error.what, remedy=error.remedy) from error
