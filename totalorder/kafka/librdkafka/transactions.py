"""Writes records and a saved state in Kafka transactions, so that both take effect or neither does.

The state is the last committed record of a compacted topic. That topic's name is also the transactional id, so Kafka
allows one writer of a state at a time (docs/adr/0051).
"""

import json
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, TypeVar

from confluent_kafka import KafkaError, KafkaException, Producer

from totalorder.errors import BrokerUnavailable, Error, Fenced, LimitExceeded, SettingsError, StateError
from totalorder.kafka.config import plain_names
from totalorder.kafka.kafka_python import replication, topic_creation
from totalorder.kafka.librdkafka.config import consumer_settings
from totalorder.kafka.librdkafka.inspector import TopicInfo, TopicInspector
from totalorder.kafka.librdkafka.last_error import LastError
from totalorder.kafka.retry import OUTAGE_S
from totalorder.sequencer.wire.safe_json import parse_json

VERSION = 1
KEY = b"position"
MAX_STATE_BYTES = 500_000
MAX_ATTEMPTS = 3
"""How often a transaction may expire before its writer gives up."""
State = dict[str, Any]
T = TypeVar("T")
_SLICE_S = 0.5
ABORT_S = 5.0
_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")
TUNABLE = {
    "batch.size": "1000000",
    "compression.type": "lz4",
    "linger.ms": "5",
    "message.max.bytes": "1048588",
    "transaction.timeout.ms": "60000",
}
"""The producer settings that the user may change, with their defaults."""
_DEFAULTS = {
    # Each transaction's first write is refused until the previous one's markers are written, which takes a moment.
    "retry.backoff.ms": "2",
    "reconnect.backoff.max.ms": "1000",
    "queue.buffering.max.kbytes": "32768",
    # The client returns to the bootstrap servers only after both timeouts, which must be within OUTAGE_S.
    "socket.timeout.ms": "10000",
    "socket.connection.setup.timeout.ms": "5000",
}
_DECIDED = {
    "partitioner": "murmur2_random",
    "allow.auto.create.topics": "false",
    "log_level": "0",
}
_LOST = (
    *(KafkaError._FENCED, KafkaError.PRODUCER_FENCED, KafkaError.INVALID_PRODUCER_EPOCH),
    *(KafkaError.INVALID_TXN_STATE, KafkaError.INVALID_PRODUCER_ID_MAPPING, KafkaError.UNKNOWN_PRODUCER_ID),
    *(KafkaError._TIMED_OUT, KafkaError._MSG_TIMED_OUT),  # A record expires together with its transaction.
    KafkaError.OUT_OF_ORDER_SEQUENCE_NUMBER,  # The partition has lost records, or has forgotten the producer.
)
_FORBIDDEN = {
    KafkaError.TRANSACTIONAL_ID_AUTHORIZATION_FAILED: "the transactional id {id}",
    KafkaError.TOPIC_AUTHORIZATION_FAILED: "topic {id} and each topic that is written",
}


class TransactionLost(Fenced):
    """Kafka has ended this writer's right to write: it was replaced, or its transaction or transactional id expired."""


class _Outage:
    """Measures a wait, without the time for which this process was suspended."""

    def __init__(self) -> None:
        self._waited_s, self._at = 0.0, time.monotonic()

    def is_over(self) -> bool:
        before, self._at = self._at, time.monotonic()
        self._waited_s += min(self._at - before, 2 * _SLICE_S)
        return self._waited_s >= OUTAGE_S


def check_topic_name(option: str, topic: object) -> None:
    """Raises SettingsError unless Kafka accepts the name."""
    if not isinstance(topic, str) or not _TOPIC.fullmatch(topic) or topic in (".", ".."):
        raise SettingsError(
            f"Invalid topic name: {option} gives {topic!r:.300}",
            remedy="Use at most 249 letters, digits, '.', '_' and '-'",
        )


class TransactionalWriter:
    """Call `take_over`, then `produce` and `commit` in turn, and `close`. Not thread-safe.

    After an error from `commit`, the outcome may be unknown. Only `take_over` finds it out and makes the writer usable
    again, unless `is_active` is still true.

    Attributes:
        saved: The state of the last commit, or None if there was none. `take_over` sets it.
        is_open: Whether a transaction has started and not ended.
    """

    def __init__(
        self, topic: str, bootstrap_servers: str, kafka: Mapping[str, Any], *, replicas: int | None = None
    ) -> None:
        """`topic` holds the state, and gets `replicas` if it is new. `kafka` has settings by Java name."""
        check_topic_name("topic", topic)
        self.topic, self._servers, self._kafka, self._replicas = topic, bootstrap_servers, kafka, replicas
        given = plain_names(kafka)
        if "max.request.size" in given:
            given["message.max.bytes"] = given["max.request.size"]
        self._tuning = {name: given.get(name, default) for name, default in TUNABLE.items()}
        self.saved: State | None = None
        self.is_open = False
        self._producer: Any = None
        self._failure: Error | None = None
        self._last_error = LastError()

    @cached_property
    def inspector(self) -> TopicInspector:
        """Other requests to the writer's cluster."""
        return TopicInspector(self._servers, self._kafka)

    @property
    def is_active(self) -> bool:
        """Whether this writer has taken over and has not failed since."""
        return self._producer is not None

    @property
    def timeout_ms(self) -> int:
        """How long a transaction may be open."""
        return int(self._tuning["transaction.timeout.ms"])

    def check_active(self) -> None:
        """Raises the error that ended this writer, if it is not active."""
        if self._producer is None:
            remedy = "Create a new Subscriber; it resumes after the last commit"
            raise self._failure or StateError(f"The writer of {self.topic} is closed or has failed", remedy=remedy)

    # --- start --------------------------------------------------------------------------------------------------------

    def create(self, topic: topic_creation.NewTopic) -> TopicInfo:
        """Creates a topic with the replication rules of a domain's own topics."""
        return self.inspector.create(replication.durable(topic, self.inspector.brokers(), self._replicas))

    def read(self) -> State | None:
        """Returns the last committed state without disturbing its writer, which may already have a later one."""
        if (info := self.inspector.describe(self.topic)) is None:
            return None
        if info.partitions != 1 or info.configs.get("cleanup.policy") != "compact":
            raise SettingsError(
                f"Unsuitable position topic: {self.topic} has {info.partitions} partitions and cleanup.policy="
                f"{info.configs.get('cleanup.policy')}",
                remedy="It needs one partition and cleanup.policy=compact, so that the position never expires",
            )
        record = self.inspector.last(self.topic, 0, self.inspector.ranges(self.topic, 1)[0])
        if record is None:
            return None
        state = None
        with suppress(ValueError):
            state = parse_json(record.value or b"", MAX_STATE_BYTES)
        if record.key != KEY or not isinstance(state, dict) or type(state.get("v")) is not int:
            raise StateError(
                f"Invalid saved position: totalorder did not write offset {record.offset} of {self.topic}",
                remedy="Nothing else may write to that topic. Use another name, or delete the topic",
            )
        if (version := state.pop("v")) != VERSION:
            raise StateError(
                f"Unsupported saved position: {self.topic} has version {version}, but this release reads {VERSION}",
                remedy="Upgrade totalorder",
            )
        return state

    def take_over(self) -> State | None:
        """Fences every earlier writer, ends its open transaction, and returns the final state."""
        self._drop_producer()
        self._failure = None
        if self.inspector.describe(self.topic) is None:
            self.create(_state_topic(self.topic))
        self._producer = self._connect()
        try:
            self._call(self._producer.init_transactions, "start a transactional producer")
            self.inspector.settled_ranges(self.topic, 1)
            self.saved = self.read()
        except BaseException:
            self._drop_producer()
            raise
        return self.saved

    def _connect(self) -> Any:
        settings = {**_DEFAULTS, **consumer_settings(self._servers, self._kafka), **self._tuning, **_DECIDED}
        try:
            return Producer({**settings, "transactional.id": self.topic, "error_cb": self._last_error.note})
        except KafkaException as error:
            raise SettingsError(
                f"librdkafka rejected its settings: {error.args[0].str()}", remedy="Correct the kafka.* settings"
            ) from None

    # --- transactions -------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Starts a transaction unless one is open. This sends no request."""
        self.check_active()
        if not self.is_open:
            try:
                self._producer.begin_transaction()
            except KafkaException as error:
                raise self._failed(error.args[0], "start a transaction") from None
            self.is_open = True

    def produce(self, topic: str, *record: Any, **fields: Any) -> None:
        """Adds a record, with the arguments of confluent-kafka's `produce`. It waits while the queue is full.

        Raises LimitExceeded if the record is too large. The transaction can then continue without it.
        """
        self.begin()
        outage = _Outage()
        while True:
            try:
                self._producer.produce(topic, *record, **fields)
            except BufferError:
                if outage.is_over():
                    raise self._timed_out(f"write to {topic}") from None
                self._serve(self._producer.poll, 0.01)
            except KafkaException as error:
                if error.args[0].code() == KafkaError.MSG_SIZE_TOO_LARGE:
                    raise LimitExceeded(
                        f"Record too large for {topic}: the limit is {self._tuning['message.max.bytes']} bytes",
                        remedy="Raise the topic's max.message.bytes and the client setting max.request.size",
                    ) from None
                # librdkafka reports only that the transaction has failed. Committing it returns the cause.
                if error.args[0].code() in (KafkaError._STATE, KafkaError._FATAL):
                    self._call(self._producer.commit_transaction, f"write to {topic}")
                raise self._failed(error.args[0], f"write to {topic}") from None
            else:
                return

    def commit(self, state: State | None) -> None:
        """Commits the records since the last commit together with a state, which is any JSON object without "v".

        With None, the saved state stays as it is.

        Raises:
            TransactionLost: Another writer has taken over, or the transaction has expired.
            BrokerUnavailable: Kafka did not complete the transaction in time.
            Error: Kafka refused a record or the transaction.
        """
        if state is not None:
            self._produce_state(state)
        if self.is_open:
            self._before_commit()
            self._call(self._producer.commit_transaction, "commit a transaction")
            self.saved, self.is_open = self.saved if state is None else state, False

    def stage(self, state: State) -> None:
        """Waits until Kafka has accepted a state in the open transaction. Raises the errors of `commit`."""
        self._produce_state(state)
        self._flush()
        self._produce_state(state)  # librdkafka reports a failed transaction at the next call

    def _produce_state(self, state: State) -> None:
        value = json.dumps({"v": VERSION, **state}, separators=(",", ":")).encode()
        if len(value) > MAX_STATE_BYTES:
            raise LimitExceeded(f"Saved position too large: it has {len(value)} bytes, over {MAX_STATE_BYTES}")
        self._produce_value(value)

    def _produce_value(self, value: bytes) -> None:
        self.produce(self.topic, value, KEY, 0)

    def _before_commit(self) -> None:
        """Lets a subclass check what was written."""

    def _flush(self) -> None:
        """Waits until Kafka has accepted or refused each record, and runs the delivery callbacks."""
        outage = _Outage()
        while self._serve(self._producer.flush, _SLICE_S):
            if outage.is_over():
                raise self._timed_out("write a transaction's records")

    def _serve(self, serve: Callable[[float], int], timeout_s: float) -> int:
        try:
            return _serving(serve, timeout_s)
        except KafkaException as error:  # confluent-kafka raises a fatal error from whichever call serves callbacks
            raise self._failed(error.args[0], "write a transaction's records") from None

    def abort(self) -> None:
        """Discards the open transaction, if any. If that fails, the writer is no longer active."""
        if self.is_open:
            try:
                _serving(self._producer.abort_transaction, ABORT_S)
            except KafkaException:
                self._drop_producer()  # The next writer, or the transaction's timeout, ends it.
            self.is_open = False

    def give_up(self, failure: Error) -> None:
        """Makes every write raise this error until the next `take_over`."""
        self._drop_producer()
        self._failure = failure

    def _call(self, call: Callable[[float], object], doing: str) -> None:
        """Makes a blocking call in short steps, so that Python handles signals meanwhile."""
        outage = _Outage()
        while True:
            try:
                _serving(call, _SLICE_S)
            except KafkaException as error:
                if not error.args[0].retriable():
                    raise self._failed(error.args[0], doing) from None
                if outage.is_over():
                    raise self._timed_out(doing) from None
            else:
                return

    def _timed_out(self, doing: str) -> Error:
        self._drop_producer()
        self._failure = BrokerUnavailable(
            f"Cannot {doing}: Kafka at {self._servers} did not respond within {OUTAGE_S:g} s{self._last_error.hint()}",
            remedy=f"{self._last_error.remedy}. Transactions also need the replicas that the brokers' settings "
            "transaction.state.log.replication.factor and transaction.state.log.min.isr ask for",
        )
        return self._failure

    def _failed(self, error: Any, doing: str) -> Error:
        """Ends the transaction, and returns the error to raise."""
        failure = self._explained(error.code(), str(error.str()), doing)
        if error.txn_requires_abort() and not isinstance(failure, TransactionLost):
            self.abort()
        else:
            self._drop_producer()
        self._failure = None if self.is_active else failure
        return failure

    def _explained(self, code: int, text: str, doing: str) -> Error:
        if code in _FORBIDDEN:
            return Error(
                f"Missing permission: Write on {_FORBIDDEN[code].format(id=self.topic)}",
                remedy="Grant it. `totalorder check --acls` prints the ACLs",
            )
        if code in _LOST:
            return TransactionLost(
                f"Cannot {doing}: another process has taken over {self.topic}, or the transaction or its id has "
                f"expired ({text})",
                remedy="Nothing is lost or repeated. The next process resumes after the last commit",
            )
        return Error(f"Cannot {doing}: {text}", remedy="The transaction was not committed")

    def _drop_producer(self) -> None:
        """The producer closes when it is collected. Its `close` would wait for Kafka to abort the transaction."""
        producer, self._producer, self.is_open = self._producer, None, False
        if producer is not None:
            with suppress(KafkaException):
                producer.purge()
                _serving(producer.flush, 0)

    def close(self) -> None:
        """Discards the open transaction and disconnects. `take_over` connects again."""
        self.abort()
        self._drop_producer()
        if (inspector := self.__dict__.pop("inspector", None)) is not None:
            inspector.close()


def _serving(call: Callable[[float], T], timeout_s: float) -> T:
    """Makes a call that runs callbacks.

    confluent-kafka 2.16 sets the exception for a fatal error or a signal, and still runs the pending delivery
    callbacks. Python then raises SystemError, with that exception as its cause.
    """
    try:
        return call(timeout_s)
    except SystemError as error:
        cause: BaseException | None = error
        while isinstance(cause, SystemError):
            cause = cause.__cause__ or cause.__context__
        raise cause or KafkaException(KafkaError(KafkaError._FATAL, str(error))) from None


def _state_topic(name: str) -> topic_creation.NewTopic:
    configs = {
        "cleanup.policy": "compact",
        "segment.bytes": str(topic_creation.SEGMENT_BYTES),
        topic_creation.TIMESTAMP_TYPE: topic_creation.APPEND_TIME,
    }
    optional = (("segment.bytes",), (topic_creation.TIMESTAMP_TYPE,))
    return topic_creation.NewTopic(name=name, partitions=1, configs=configs, optional=optional)
