"""The confluent-kafka Transport. librdkafka fetches and parses records in its own threads.

librdkafka does not tell which topic id a record has, so ids are checked asynchronously after a fetch. Records of topics
that are read by id stay buffered until the response arrives, while stamps and grants continue to flow.

The ids come from whichever broker responds. librdkafka would ask only the broker that it has cached as the controller,
and delivery would stop for as long as that one is down.
"""

import time
from collections.abc import Collection, Mapping
from concurrent.futures import Future
from contextlib import ExitStack
from typing import Any, NamedTuple

from confluent_kafka import Consumer, KafkaException
from kafka.admin import OffsetSpec
from kafka.errors import (
    InvalidTopicError,
    KafkaError,
    OffsetOutOfRangeError,
    UnknownTopicIdError,
    UnknownTopicOrPartitionError,
)

from totalorder.errors import Error, SettingsError
from totalorder.kafka import losses
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.base_transport import (
    IDENTIFY_S,
    MANY_BYTES,
    PROMPT_BYTES,
    PROMPT_S,
    SLICE_S,
    UNREADABLE,
    KafkaTransport,
    TopicDescription,
    is_lively,
)
from totalorder.kafka.errors import ANSWER_S, is_outage
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.consumer import Doubts, FailedPartition, LibrdkafkaConsumer
from totalorder.kafka.librdkafka.corruption import corruption_at
from totalorder.kafka.librdkafka.errors import ClientErrors
from totalorder.kafka.librdkafka.reconnecting import Departures
from totalorder.kafka.librdkafka.topic_lookup import Descriptions, TopicLookup
from totalorder.kafka.transport import Record

_DEFAULTS = {
    "reconnect.backoff.max.ms": "1000",
    "fetch.queue.backoff.ms": "5",
    "fetch.error.backoff.ms": "50",
    # These limit the read-ahead across all partitions of a consumer, not counting one fetch in flight.
    "queued.max.messages.kbytes": "4096",
    "fetch.max.bytes": "2097152",
    "max.partition.fetch.bytes": "1048576",
    "check.crcs": "true",
    "receive.message.max.bytes": "1000000000",  # must exceed whatever fetch.max.bytes is set to
}
DECIDED = {
    "group.id": "totalorder",  # confluent-kafka requires one, but we join no group and commit no offsets.
    "enable.auto.commit": "false",
    "enable.auto.offset.store": "false",
    "auto.offset.reset": "error",
    "isolation.level": "read_committed",
    "enable.partition.eof": "true",
    "allow.auto.create.topics": "false",
    "max.poll.interval.ms": "86400000",  # The maximum. It matters only to group members.
    "message.max.bytes": "1000",  # A producer setting, but fetch.max.bytes must exceed it.
}
"""Settings that the user cannot change."""
_QUIET = {"log_level": "0"}
_MAX_RECORDS = 100_000
"""The most records to take from librdkafka's queue at a time."""
_AHEAD = 2
"""librdkafka reads ahead this many polls' worth of records, however small they are."""
_ABSENT = (UnknownTopicOrPartitionError, InvalidTopicError, UnknownTopicIdError)
_LIVELY_SLICE_S = 0.01
_PRESSED_S, _PRESSED_SLICE_S = 0.1, 0.002
"""The shorter interval at which to check for events during a backlog or a topic id request, and how long it applies."""
_PAUSE_PER_PARTITION_S = 50e-6
"""The pause before the next topic id request, per partition in the response. Parsing one takes about 5 µs."""
_RETRY_S = 0.2
_STALE_S = 2 * ANSWER_S
"""An older failed request is no evidence of a current outage, because the application has not polled since."""


class _IdRequest(NamedTuple):
    """A topic id request in flight."""

    sent_at: float
    by_id: set[str]
    named: set[str]
    doubts: tuple[Doubts, Doubts]
    response: "Future[Descriptions]"


class LibrdkafkaTransport(KafkaTransport):
    """Implements Transport with librdkafka.

    Records of `prompt` topics are returned as soon as they arrive, and others within about 50 ms.
    """

    _pacing: Mapping[str, str] = {}
    """Consumer settings with which a subclass spaces its fetches."""

    def _connect(self) -> tuple[Any, LibrdkafkaConsumer, LibrdkafkaConsumer]:
        """See KafkaTransport."""
        # This client comes first, because librdkafka reports a failed login or certificate as an unreachable broker.
        admin = self._connect_admin()
        with ExitStack() as made:
            made.callback(admin.close)
            self._create_consumers()
            self._topics = TopicLookup(self._servers, self._kafka)
            made.pop_all()
        self._id_request: _IdRequest | None = None
        self._has_backlog = False
        self._request_at = self._received_at = self._try_again_at = 0.0
        return admin, self._first, self._others

    def _create_consumers(self) -> None:
        self._client_errors = ClientErrors(history_of(self._servers, self._kafka))
        self._limit = min(self._limit, _MAX_RECORDS)
        given = consumer_settings(self._servers, self._kafka)
        ahead = {"queued.min.messages": str(_AHEAD * self._limit)}
        reading = _DEFAULTS | given | _QUIET | DECIDED | ahead | dict(self._pacing)
        prompt_at_once = {"fetch.wait.max.ms": str(round(PROMPT_S * 1000))} | given
        leisurely = {"fetch.min.bytes": str(MANY_BYTES), "fetch.wait.max.ms": str(round(SLICE_S * 1000))} | given
        noting = {"error_cb": self._client_errors.note}
        self._fetching = [reading | fetching | noting for fetching in (prompt_at_once, leisurely)]
        self._departures = Departures(self._servers)
        try:
            consumers = [Consumer(settings) for settings in self._fetching]
        except KafkaException as error:
            raise SettingsError(
                f"librdkafka rejected its settings: {error}", remedy="Correct the kafka.* settings"
            ) from error
        self._first = LibrdkafkaConsumer(consumers[0], self._limit, lambda _topic: "", at_once_bytes=PROMPT_BYTES)
        self._others = LibrdkafkaConsumer(consumers[1], self._limit, lambda topic: self._by_id.id_of(topic))

    # --- requests -----------------------------------------------------------------------------------------------------

    def _described(self, topics: Collection[str]) -> dict[str, TopicDescription]:
        """See KafkaTransport."""
        return self._topics.describe(topics)

    def _check_answers(self) -> None:
        """See KafkaTransport."""
        if wanted := [*self._first.next, *self._others.next]:
            self._ends(wanted, begin=False)

    def _failure(self) -> Exception | str | None:
        """See KafkaTransport."""
        return super()._failure() or self._client_errors.failure

    # --- reading ------------------------------------------------------------------------------------------------------

    def poll(self, timeout_s: float) -> list[Record]:
        """See Transport."""
        return self._polled(self._poll, timeout_s)

    def _poll(self, timeout_s: float) -> list[Record]:
        """Returns the fetched records. Blocks on the prompt topics, because events usually wait for their stamps."""
        if self._departures.is_due():
            for reader, settings in zip((self._first, self._others), self._fetching, strict=True):
                reader.replace(Consumer(self._departures.renewed(settings)))
        self._raise_failed()
        for wait_s in (0.0, timeout_s) if timeout_s > 0 and not self._only_waits() else (timeout_s,):
            waited, other = self._first, self._others
            if not waited.is_reading:
                waited, other = other, waited
            received = waited.receive(min(wait_s, self._slice_s())), other.replenish()
            if any(received):
                self._received_at, self._has_backlog = time.monotonic(), max(received) > self._limit // 2
            self._handle_id_response()
            self._request_ids()
            if found := [*self._first.take(self._limit), *self._others.take(self._limit)]:
                return found
        return []

    def _only_waits(self) -> bool:
        """Returns whether nothing but a new message can bring records, so that a poll can wait at once."""
        return False

    def _slice_s(self) -> float:
        is_checking = self._id_request is not None and not self._only_waits()
        if is_checking or (self._has_backlog and time.monotonic() - self._received_at < _PRESSED_S):
            return _PRESSED_SLICE_S
        return _LIVELY_SLICE_S if is_lively(self._received_at) else SLICE_S

    def _raise_failed(self) -> None:
        """Handles failed partitions that have no buffered records left.

        Raises permanent errors, and retries as many of the other partitions as it can within _RETRY_S.
        """
        started_s, is_known = time.monotonic(), False
        if started_s < self._try_again_at:
            return
        for reader in (self._first, self._others):
            while (found := reader.failed()) is not None:
                if not is_outage(found.error):
                    is_known = is_known or self._identify(self._by_id.names)
                    if is_known and found.at in reader.next:
                        self._check_failed(found)
                reader.again(found.at)
                if time.monotonic() - started_s > _RETRY_S:
                    return
                self._try_again_at = started_s + _RETRY_S

    def _check_failed(self, failed: FailedPartition) -> None:
        error: KafkaError = failed.error
        if isinstance(error, _ABSENT):
            self._with_retries(self._check_topics)
            return
        if self._with_retries(lambda: self._is_there(failed)):
            return
        if isinstance(error, UNREADABLE):
            self._raise_corruption(failed)
        if isinstance(error, OffsetOutOfRangeError):
            error = OffsetOutOfRangeError({failed.at: failed.offset})
        explained = self._explained(error, {failed.at: failed.offset})
        if explained is not None:
            raise explained from error

    def _raise_corruption(self, failed: FailedPartition) -> None:
        (partition,) = self._named({failed.at: failed.offset})
        unread = range(failed.offset, self.end_offsets([partition])[partition])
        if (found := corruption_at(self._servers, self._kafka, partition, unread)) is not None:
            raise losses.corrupt(partition, found.offsets, f"{found.reason} ({failed.error})") from failed.error

    def _is_there(self, failed: FailedPartition) -> bool:
        """Returns whether the log has the offset that was reported missing, and has had it all along.

        librdkafka also reports the error to a consumer that has since restarted the partition. That harmless case must
        be distinguished from a log that was truncated and has grown again.
        """
        if failed.missed is None:
            return False
        self._check_topics()
        end = self._list_offsets([failed.at], OffsetSpec.LATEST)[failed.at]
        if not self._ends([failed.at], begin=True)[failed.at] <= failed.missed <= end.offset:
            return False
        if failed.leader_epoch is None:
            return failed.missed != failed.first
        return bool(failed.leader_epoch == end.leader_epoch)  # A leader never truncates its own writes.

    # --- topic ids ----------------------------------------------------------------------------------------------------

    def _request_ids(self) -> None:
        """Requests the ids of topics that have new records or are waiting to be read, and periodically of all."""
        now = time.monotonic()
        if self._id_request is not None or now < self._request_at:
            return
        received, due = self._first.doubtful | self._others.doubtful, self._by_id.due
        if not received and not due:
            return
        named = {name for name in received if not self._by_id.id_of(name)}
        by_id = (received - named) | due
        if now >= self._identify_at:
            self._identify_at = now + IDENTIFY_S
            by_id |= self._by_id.names
        doubts = (self._first.doubts(), self._others.doubts())
        self._id_request = _IdRequest(now, by_id, named, doubts, self._topics.request(by_id | named))

    def _handle_id_response(self) -> None:
        """Handles the response if it has arrived."""
        request = self._id_request
        if request is None or not request.response.done():
            return
        self._id_request, now = None, time.monotonic()
        try:
            described = self._compare(request)
        except KafkaError as error:
            self._doubt(request)
            if now - request.sent_at < _STALE_S:
                self._record_failure(error, request.sent_at)
        except Error:
            self._doubt(request)
            raise
        else:
            self._request_at = now + _PAUSE_PER_PARTITION_S * sum(topic.partitions for topic in described.values())
            self._client_errors.failure = None
            self._note_response()

    def _doubt(self, request: _IdRequest) -> None:
        self._request_at = time.monotonic() + _RETRY_S
        for reader, doubts in zip((self._first, self._others), request.doubts, strict=True):
            reader.doubt(doubts)

    def _compare(self, request: _IdRequest) -> dict[str, TopicDescription]:
        """Confirms the records fetched before the request, and returns the topics that exist."""
        described = request.response.result()
        present = {name: topic.topic_id for name, topic in described.items()}
        self._by_id.compare(request.by_id, present)
        self._compare_named({name: present[name] for name in request.named & present.keys()})
        for reader, doubts in zip((self._first, self._others), request.doubts, strict=True):
            reader.confirm(doubts)
        return described

    def _compare_named(self, found: Mapping[str, str]) -> None:
        """Raises at once if a topic read by name has a new id, because its records are returned before this check.

        A missing topic is left to librdkafka or `_probe`, since one broker may learn of a topic later than another.
        """
        for name, topic_id in found.items():
            if self._reader(name).ids.setdefault(name, topic_id) != topic_id:
                self._check_topics()

    def close(self) -> None:
        """See Transport."""
        if self._closed:
            return
        self._closed = True
        self._writers.close()
        self._first.close()
        self._others.close()
        self._topics.close()
        self._admin.close()
