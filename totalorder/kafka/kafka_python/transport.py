"""The kafka-python Transport. It has group-less consumers and one producer, and no thread runs application code."""

import math
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import chain
from typing import Any

from kafka import TopicPartition
from kafka.errors import (
    KafkaError,
    KafkaTimeoutError,
    LogTruncationError,
)

from totalorder.errors import EventsLost
from totalorder.kafka.base_transport import (
    ABSENT_CODES,
    ANSWER_S,
    MANY_BYTES,
    MAX_REQUEST_BYTES,
    PROMPT_BYTES,
    PROMPT_S,
    SLICE_S,
    KafkaTransport,
    TopicDescription,
    is_lively,
    no_such_partition,
)
from totalorder.kafka.config import check_settings
from totalorder.kafka.errors import is_outage, raise_for_code
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.kafka_python.connections import failure_of
from totalorder.kafka.kafka_python.consumer import KafkaPythonConsumer
from totalorder.kafka.kafka_python.record_batches import read_by_columns
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition, Record

_KEPT_RECORDS, _KEPT_BYTES = 10_000, 4 << 20
"""The buffer limit for events that are fetched but not yet returned, across all partitions. Events wait here while
their partition is paused or others are served. A fetch in flight is not counted.
"""
_BLOCK_S = 0.2
"""How long the producer blocks waiting for a topic's metadata before we call it again."""
_LIVELY_SLICE_S, _IDLE_SLICE_S = 0.02, 0.5
"""How long to wait for stamps before checking for events. Arriving stamps end the wait, and by then their events have
been fetched.
"""
_LAST_S = 0.5
"""How long `close` waits for pending writes. Their callers have already timed out or were interrupted."""


class KafkaPythonTransport(KafkaTransport):
    """Implements Transport with kafka-python.

    Raises BrokerUnavailable after `connect_timeout_s` at start-up, or after an outage of `outage_timeout_s`. During an
    outage, a call can exceed its timeout by a few seconds.

    Records of `prompt` topics are returned as soon as they arrive. Others take up to about 50 ms, or 200 ms with 1,000
    partitions. After an idle second, the first record of a newly assigned partition may take half a second.
    """

    def __init__(
        self,
        bootstrap_servers: str,
        kafka: Mapping[str, str] | None = None,
        *,
        prompt: Collection[str] = (),
        connect_timeout_s: float = kafka_clients.CONNECT_TIMEOUT_S,
        outage_timeout_s: float = 60.0,
        max_poll_records: int = 1_000,
    ) -> None:
        check_settings(kafka or {})
        settings = dict(kafka or {})
        # kafka-python 3.0.12 omits a partition from a fetch if its records arrived just before. The partition is not
        # requested again until that fetch completes.
        prompt_at_once = {"fetch.max.wait.ms": str(round(PROMPT_S * 1000))} | settings
        leisurely = {"fetch.min.bytes": str(MANY_BYTES), "fetch.max.wait.ms": str(round(SLICE_S * 1000))} | settings
        self._received_at, self._others_asked = time.monotonic(), -math.inf
        """When records last arrived, and when the non-prompt topics were last polled."""
        with ExitStack() as made:

            def client(make: Callable[..., Any], given: Mapping[str, str], **arguments: object) -> Any:
                one = make(bootstrap_servers, given, connect_timeout_s=connect_timeout_s, **arguments)
                made.callback(one.close)
                return one

            consuming: dict[str, object] = {"auto_offset_reset": "none", "max_poll_records": max_poll_records}
            another: dict[str, Any] = {"connect_timeout_s": ANSWER_S, **consuming}

            def reader(given: Mapping[str, str], **how: Any) -> KafkaPythonConsumer:
                one = client(kafka_clients.consumer, given, **consuming)
                make_another = partial(kafka_clients.consumer, bootstrap_servers, given, **another)
                return KafkaPythonConsumer(
                    read_by_columns(one, self._id_of),
                    lambda: read_by_columns(make_another(), self._id_of),
                    most=max_poll_records,
                    **how,
                )

            def waiting(seconds: float) -> dict[str, Any]:
                is_told = "fetch.max.wait.ms" in settings
                return {"wait_ms": None if is_told else seconds * 1000, "rests": "fetch.min.bytes" not in settings}

            self._first = reader(prompt_at_once, most_bytes=PROMPT_BYTES, **waiting(PROMPT_S))
            self._others = reader(leisurely, most_bytes=_KEPT_BYTES, most_kept=_KEPT_RECORDS, **waiting(SLICE_S))
            admin = client(kafka_clients.admin, settings, request_timeout_ms=round(ANSWER_S * 1000))
            self._producer = client(
                kafka_clients.producer,
                settings,
                request_timeout_ms=min(30_000, max(1, round(outage_timeout_s * 500))),
                max_block_ms=round(_BLOCK_S * 1000),
                max_request_size=MAX_REQUEST_BYTES,
            )
            made.pop_all()
        super().__init__(
            bootstrap_servers,
            settings,
            outage_timeout_s,
            admin=admin,
            prompt=prompt,
            first=self._first,
            others=self._others,
        )
        self._closed = False

    # --- requests -----------------------------------------------------------------------------------------------------

    def _described(self, topics: Collection[str]) -> dict[str, TopicDescription]:
        """See KafkaTransport."""
        found = self._admin.describe_topics(sorted(topics)) if topics else []
        for topic in found:
            if topic["error_code"] not in ABSENT_CODES:
                raise_for_code(topic["error_code"], f"describing topic {topic['name']}")
        return {
            topic["name"]: TopicDescription(str(topic["topic_id"]), len(topic["partitions"]))
            for topic in found
            if topic["error_code"] == 0
        }

    def _failure(self) -> Exception | str | None:
        """See KafkaTransport."""
        clients = (self._admin, self._first.consumer, self._others.consumer)
        return next((failure for client in clients if (failure := failure_of(client)) is not None), None)

    # --- reading ------------------------------------------------------------------------------------------------------

    def _poll(self, timeout_s: float) -> list[Record]:
        """See KafkaTransport."""
        self._identify(self._by_id.due)
        found = self._fetched(timeout_s)
        records = list(chain.from_iterable(found))
        for taken in found:
            taken.clear()  # kafka-python holds the list in a reference cycle of frames and exceptions.
        return records

    def _id_of(self, topic: str) -> str:
        return self._by_id.id_of(topic)

    def _fetched(self, timeout_s: float) -> list[list[Record]]:
        """Returns the fetched records, prompt topics first. If there are none, waits briefly for prompt topics.

        Events usually wait for their stamps, so they are decoded after stamps unless they have not been polled lately.
        """
        prompt, now = self._take(self._first, 0), time.monotonic()
        if prompt and now - self._others_asked < SLICE_S:
            return prompt
        self._others_asked = now
        try:
            found = [*prompt, *self._take(self._others, 0)]
        except EventsLost:
            if prompt:
                return prompt  # Do not lose records already taken. The next poll raises the error again.
            raise
        if not found:
            waited = self._first if self._first.next else self._others
            found = self._take(
                waited, min(timeout_s, _LIVELY_SLICE_S if is_lively(self._received_at) else _IDLE_SLICE_S)
            )
        if found:
            self._received_at = now
        return found

    def _take(self, reader: KafkaPythonConsumer, timeout_s: float) -> list[list[Record]]:
        if kept := reader.take():
            return kept
        reader.is_idle = not is_lively(self._received_at)
        try:
            for at, records in self._identified(reader, reader.poll(timeout_s)).items():
                assert isinstance(records[0], Record), "`read_by_columns` must make kafka-python return Records"
                reader.keep(at, records)
            return reader.take()
        except KafkaError as error:
            if is_outage(error):
                return []  # `_probe` times the outage.
            if isinstance(error, LogTruncationError) and not error.divergent_offsets.keys() & reader.next.keys():
                return []  # The truncated partitions are no longer being read.
            if not self._identify(self._by_id.names):
                return []
            explained = self._explained(error)
            if explained is None:
                return []
            raise explained from error

    def _identified(
        self, reader: KafkaPythonConsumer, found: Mapping[NamedPartition, list[Record]]
    ) -> Mapping[NamedPartition, list[Record]]:
        """Returns the fetched records whose topic still has the expected id. Checks the ids after the fetch."""
        if reader is not self._others:
            return found
        read = {at: Partition(at.topic, at.partition, self._by_id.id_of(at.topic)) for at in found}
        is_due = time.monotonic() >= self._identify_at
        asked = self._identify(self._by_id.names if is_due else {at.topic for at in read.values() if at.topic_id})
        doubted = {
            at: partition
            for at, partition in read.items()
            if partition.topic_id and not (asked and self._by_id.id_of(at.topic) == partition.topic_id)
        }
        for at, partition in doubted.items():
            self._by_id.read_again(partition, found[at][0].offset)
        return {at: records for at, records in found.items() if at not in doubted}

    def _check_answers(self) -> None:
        """See KafkaTransport. Uses the consumers' own connections."""
        for reader in (self._first, self._others):
            partitions = [TopicPartition(*at) for at in reader.next]
            reader.consumer.end_offsets(partitions, timeout_ms=round(ANSWER_S * 1000))

    # --- writing ------------------------------------------------------------------------------------------------------

    def _sent(
        self,
        partition: Partition,
        key: bytes | None,
        value: bytes | None,
        headers: Sequence[tuple[str, bytes | None]],
        waits: Iterable[float],
    ) -> int:
        """See KafkaTransport."""
        future: Any = None
        for wait_s in waits:
            try:
                if future is None:
                    future = self._producer.send(
                        partition.topic, value=value, key=key, headers=headers, partition=partition.number
                    )
                return int(future.get(timeout=wait_s).offset)
            except KafkaTimeoutError:  # The write is slow, or the topic's metadata is not loaded yet.
                if future is not None and future.is_done:
                    raise
            except ValueError as error:
                raise no_such_partition(partition) from error
        raise KafkaTimeoutError

    def close(self) -> None:
        """See Transport."""
        if self._closed:
            return
        self._closed = True
        with ExitStack() as ends:
            for reader in (self._first, self._others):
                ends.callback(reader.consumer.close, autocommit=False, timeout_ms=round(ANSWER_S * 1000))
            ends.callback(self._admin.close)
            ends.callback(self._producer.close, timeout=_LAST_S)
