"""Creates kafka-python clients from settings (see `totalorder.kafka.config`) and translates their errors."""

import logging
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any

from kafka import KafkaAdminClient, KafkaConsumer, KafkaProducer, TopicPartition
from kafka.errors import (
    BrokerResponseError,
    InvalidTimestampError,
    KafkaConfigurationError,
    KafkaError,
    KafkaTimeoutError,
    TopicAuthorizationFailedError,
    UnknownTopicIdError,
    UnknownTopicOrPartitionError,
)
from kafka.protocol.metadata import MetadataRequest

from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.config import Role, check_settings, client_settings, server_list
from totalorder.kafka.connection.idle import IdlePolicy
from totalorder.kafka.errors import is_outage, unavailable
from totalorder.kafka.kafka_python import connections, oauth

type Producer = KafkaProducer
CONNECT_TIMEOUT_S, CLOSE_TIMEOUT_S = 10.0, 30.0
_PLAIN = "PLAINTEXT"

_DEFAULTS: dict[Role, dict[str, object]] = {
    "consumer": {
        "group_id": None,
        "enable_auto_commit": False,
        "isolation_level": "read_committed",
        "allow_auto_create_topics": False,
    },
    "producer": {"acks": "all", "enable_idempotence": True, "allow_auto_create_topics": False},
    "admin": {},
}
# With kafka-python's default of 30 s, a client would be slow to reconnect to a restarted broker.
_RECONNECT_BACKOFF_MAX_MS = 1000
_NEVER_MS = (1 << 31) - 1
"""An effectively infinite delivery timeout. In kafka-python 3.0.13, a producer that expires a record it has already
sent drops its producer id, never requests another and stops sending. The caller decides how long to wait instead."""

# Without a handler, Python prints the library's warnings to stderr, one for each failed connection attempt.
logging.getLogger("kafka").addHandler(logging.NullHandler())


# --- creating clients -------------------------------------------------------------------------------------------------


def consumer(bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **arguments: Any) -> KafkaConsumer:
    """Returns a read_committed consumer with no group, for demos and benchmarks. The caller assigns partitions.

    Unlike LogReader, it does not limit the decompressed size of a batch. Its offset lookups raise KeyError if it knows
    the leaders of only some of the partitions.

    `kafka` holds settings by Java name. `arguments` are `connect_timeout_s` and kafka-python's own, which take
    precedence. Raises SettingsError for unknown or invalid settings, and BrokerUnavailable if no broker responds within
    `connect_timeout_s`.
    """
    return _make("consumer", bootstrap_servers, kafka or {}, **arguments)


def assign(consumer: KafkaConsumer, partitions: Iterable[tuple[str, int]]) -> list[TopicPartition]:
    """Assigns partitions to a consumer, and returns them in the type that its other methods require."""
    assigned = [TopicPartition(*at) for at in partitions]
    consumer.assign(assigned)
    return assigned


def producer(bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **arguments: Any) -> KafkaProducer:
    """Returns an idempotent producer with acks=all that retries each record until it is closed.

    Closing takes at most the given timeout, or CLOSE_TIMEOUT_S. Arguments and errors are those of `consumer`.
    """
    decided: dict[str, Any] = {**arguments, "delivery_timeout_ms": _NEVER_MS}
    return _make("producer", bootstrap_servers, kafka or {}, **decided)


def admin(bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **arguments: Any) -> KafkaAdminClient:
    """Returns an admin client. Arguments and errors are those of `consumer`."""
    return _make("admin", bootstrap_servers, kafka or {}, **arguments)


class _Producer(KafkaProducer):  # type: ignore[misc]
    """A producer whose `close` has a timeout, also at the end of a `with` block, and then drops unsent records.

    kafka-python 3.0.13 raises on timeout and leaks its thread and connections. Without a timeout it waits forever.
    """

    def __init__(self, **configuration: Any) -> None:
        super().__init__(**configuration)
        # Its exit handler would run before one that the application registered earlier to save a position.
        self._unregister_cleanup()

    def __del__(self, is_finalizing: Callable[[], bool] = sys.is_finalizing) -> None:
        if not is_finalizing():  # Otherwise its thread has stopped, and closing would wait for it.
            super().__del__()

    def close(self, timeout: float | None = None, null_logger: bool = False) -> None:
        """See KafkaProducer."""
        timeout_s = CLOSE_TIMEOUT_S if timeout is None else timeout
        try:
            super().close(timeout=timeout_s, null_logger=null_logger)
        except KafkaTimeoutError:
            self._sender.force_close()
            with suppress(KafkaTimeoutError):  # Its thread is waiting for a connection and exits afterwards.
                super().close(timeout=timeout_s, null_logger=null_logger)


class _Admin(KafkaAdminClient):  # type: ignore[misc]
    """An admin client that looks up the controller again after a failure. 3.0.13 would keep using one that is down."""

    _controller_id: int | None

    async def _send_request_to_controller(self, *arguments: Any, **options: Any) -> Any:
        try:
            return await super()._send_request_to_controller(*arguments, **options)
        except KafkaError:
            self._controller_id = None
            raise

    def topic_metadata(self, topics: Iterable[str]) -> Any:
        """Like `describe_topics`, but returns the response's objects. Their conversion to dicts doubles the cost."""
        return self._manager.run(self._topic_metadata, topics)

    async def _topic_metadata(self, topics: Iterable[str]) -> Any:
        request = MetadataRequest(
            topics=[MetadataRequest.MetadataRequestTopic(name=name) for name in sorted(topics)],
            allow_auto_topic_creation=False,
            include_cluster_authorized_operations=False,
            include_topic_authorized_operations=False,
        )
        return (await self._manager.send(request)).topics

    async def _async_get_leader_for_partitions(self, partitions: Iterable[Any]) -> dict[int, set[Any]]:
        """Saves that conversion before each request for offsets."""
        wanted = set(partitions)
        topics = await self._topic_metadata({at.topic for at in wanted})
        leaders = {(topic.name, each.partition_index): each.leader_id for topic in topics for each in topic.partitions}
        if unknown := wanted - leaders.keys():
            raise UnknownTopicOrPartitionError(", ".join(f"{topic}[{number}]" for topic, number in sorted(unknown)))

        led: dict[int, set[Any]] = {}
        for at in wanted:
            led.setdefault(leaders[at], set()).add(at)
        return led

    async def _describe_cluster(self) -> Any:
        """Falls back to a metadata request, because 3.0.13 expects a field that the oldest response version lacks."""
        try:
            return await super()._describe_cluster()
        except KeyError:
            metadata = await self._get_cluster_metadata([])
            return metadata | {"brokers": [broker | {"broker_id": broker["node_id"]} for broker in metadata["brokers"]]}


_MADE = {"consumer": KafkaConsumer, "producer": _Producer, "admin": _Admin}


def _make(
    role: Role,
    bootstrap_servers: str,
    kafka: Mapping[str, str],
    connect_timeout_s: float = CONNECT_TIMEOUT_S,
    **arguments: object,
) -> Any:
    check_settings(kafka)
    configuration = {
        "reconnect_backoff_max_ms": _RECONNECT_BACKOFF_MAX_MS,
        "bootstrap_timeout_ms": max(1, round(connect_timeout_s * 1000)),
        **_DEFAULTS[role],
        **client_settings(kafka, role),
        **oauth.token_arguments(bootstrap_servers, kafka),
        **arguments,
        "bootstrap_servers": server_list(bootstrap_servers),
    }
    logins, idle = history_of(bootstrap_servers, kafka), IdlePolicy(bootstrap_servers, kafka)
    made: list[Any] = []

    def remember(**settings: object) -> Any:
        if role == "admin":
            settings["metrics"] = None  # Nothing reads them, and they take a tenth of each request's CPU time.
        made.append(connections.net_client(logins, idle, **settings))
        return made[-1]

    try:
        return _MADE[role](**configuration, kafka_client=remember)
    except BaseException as error:
        for client in made:  # A failed constructor leaks its thread and sockets.
            client.close()
            client._net.stop()
        failure = next((client._manager.failure for client in made), None)
        explained = _explained(role, configuration, failure, error)
        if explained is None:
            raise
        raise explained from error


def _explained(
    role: Role, configuration: Mapping[str, Any], failure: Exception | None, error: BaseException
) -> Error | None:
    """Explains why a client could not be created. Returns None unless the cause is the connection or the settings."""
    servers, protocol = ",".join(configuration["bootstrap_servers"]), configuration.get("security_protocol", _PLAIN)
    if failure is not None and connections.cannot_pass(failure):
        return connections.refused(servers, protocol, failure)
    if isinstance(error, KafkaConfigurationError | ValueError | TypeError | RuntimeError):
        return SettingsError(f"The Kafka {role} refused its settings: {error}", remedy="Correct the kafka.* settings.")
    if isinstance(error, KafkaError | OSError):
        reason, timeout_s = failure or error, configuration["bootstrap_timeout_ms"] / 1000
        return BrokerUnavailable(
            f"No Kafka broker at {servers} could be used within {timeout_s:g} s ({str(reason).rstrip('.')})",
            remedy=connections.hint(protocol, reason)
            or "Check the address and that the broker runs; `totalorder broker` starts one on this machine.",
        )
    return None


@contextmanager
def kafka_errors(bootstrap_servers: str) -> Iterator[None]:
    """Translates kafka-python errors in the block into totalorder errors with the address and the broker's message."""
    try:
        yield
    except (UnknownTopicOrPartitionError, UnknownTopicIdError) as error:
        # On retry, a caller that looks up topics by name finds out whether they were deleted.
        raise unavailable(bootstrap_servers, error) from error
    except (KafkaError, RuntimeError) as error:
        if not isinstance(error, KafkaError) and not is_outage(error):
            raise
        raise explained(bootstrap_servers, error) from error


def explained(bootstrap_servers: str, error: Exception) -> Error:
    """Translates a kafka-python error. Transient errors become BrokerUnavailable."""
    if is_outage(error):
        return unavailable(bootstrap_servers, error)
    if isinstance(error, TopicAuthorizationFailedError):
        return Error(
            f"The Kafka broker at {bootstrap_servers} refused: {_broker_message(error)}",
            remedy="Grant this user Read on a topic that it reads, and Write on one that it writes. "
            "`totalorder check` prints the ACLs",
        )
    if isinstance(error, InvalidTimestampError):
        return Error(
            f"The Kafka broker at {bootstrap_servers} refused a record's timestamp: {_broker_message(error)}",
            remedy="Correct this machine's clock, or set message.timestamp.type=LogAppendTime on the topic",
        )
    if isinstance(error, BrokerResponseError):
        return Error(f"The Kafka broker at {bootstrap_servers} refused: {_broker_message(error)}")
    return Error(f"The Kafka client for {bootstrap_servers} failed: {type(error).__name__}: {error}")


def _broker_message(error: BrokerResponseError) -> str:
    """Extracts the broker's message from a kafka-python exception, which may quote a whole request and response."""
    text = str(error.args[0]) if error.args else ""
    words = re.search(r"error_message=(['\"])(.+?)\1[,)]", text)
    detail = words[2] if words else "" if text.startswith("Request ") else text
    return f"{type(error).__name__}: {detail or error.description}"
