"""A ctypes binding to the librdkafka that confluent-kafka bundles, for reading thousands of messages per call.

It uses the simple consumer API: partitions are started and stopped individually, they all feed one queue, and there is
no consumer group. It relies only on the public header: these functions and the fields of a message.
"""

import ctypes
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from ctypes import byref, c_char_p, c_int, c_int32, c_int64, c_size_t, c_ssize_t, c_void_p
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import confluent_kafka
import numpy as np
import numpy.typing as npt

from totalorder.errors import BrokerUnavailable, EnvironmentProblem, Error, SettingsError

Addresses = npt.NDArray[np.uint64]
MIN_VERSION, ABOVE_VERSION = 0x02000000, 0x03000000
"""The header stays compatible within a major version."""
_NO_OFFSET = -1001
_CONSUMER = 1
_NO_CONSUMER_CLOSE = 0x8
_REASON_BYTES = 512
_CONF_OK = 0
_ERROR_CALLBACK = ctypes.CFUNCTYPE(None, c_void_p, c_int, c_char_p, c_void_p)
_THROTTLE_CALLBACK = ctypes.CFUNCTYPE(None, c_void_p, c_char_p, c_int32, c_int, c_void_p)
_TOKEN_CALLBACK = ctypes.CFUNCTYPE(None, c_void_p, c_char_p, c_void_p)
_SIGNATURES: Mapping[str, tuple[Any, ...]] = {
    # name: return type, argument types
    "version": (c_int,),
    "conf_new": (c_void_p,),
    "conf_destroy": (None, c_void_p),
    "conf_set": (c_int, c_void_p, c_char_p, c_char_p, c_char_p, c_size_t),
    "conf_set_error_cb": (None, c_void_p, _ERROR_CALLBACK),
    "conf_set_throttle_cb": (None, c_void_p, _THROTTLE_CALLBACK),
    "conf_set_oauthbearer_token_refresh_cb": (None, c_void_p, _TOKEN_CALLBACK),
    "conf_enable_sasl_queue": (None, c_void_p, c_int),
    "sasl_background_callbacks_enable": (c_void_p, c_void_p),
    "oauthbearer_set_token": (c_int, c_void_p, c_char_p, c_int64, c_char_p, c_void_p, c_size_t, c_char_p, c_size_t),
    "oauthbearer_set_token_failure": (c_int, c_void_p, c_char_p),
    "new": (c_void_p, c_int, c_void_p, c_char_p, c_size_t),
    "destroy_flags": (None, c_void_p, c_int),
    "poll": (c_int, c_void_p, c_int),
    "queue_new": (c_void_p, c_void_p),
    "queue_destroy": (None, c_void_p),
    "topic_new": (c_void_p, c_void_p, c_char_p, c_void_p),
    "topic_destroy": (None, c_void_p),
    "topic_name": (c_char_p, c_void_p),
    "consume_start_queue": (c_int, c_void_p, c_int32, c_int64, c_void_p),
    "consume_stop": (c_int, c_void_p, c_int32),
    "consume_batch_queue": (c_ssize_t, c_void_p, c_int, c_void_p, c_size_t),
    "get_watermark_offsets": (c_int, c_void_p, c_char_p, c_int32, c_void_p, c_void_p),
    "topic_partition_list_new": (c_void_p, c_int),
    "topic_partition_list_add": (c_void_p, c_void_p, c_char_p, c_int32),
    "topic_partition_list_destroy": (None, c_void_p),
    "position": (c_int, c_void_p, c_void_p),
    "pause_partitions": (c_int, c_void_p, c_void_p),
    "resume_partitions": (c_int, c_void_p, c_void_p),
    "last_error": (c_int,),
    "err2str": (c_char_p, c_int),
    "message_broker_id": (c_int32, c_void_p),
    "message_timestamp": (c_int64, c_void_p, c_void_p),
    "message_headers": (c_int, c_void_p, c_void_p),
    "header_get_last": (c_int, c_void_p, c_char_p, c_void_p, c_void_p),
    "message_destroy": (None, c_void_p),
}


class Message(ctypes.Structure):
    """rd_kafka_message_t."""

    _fields_ = [
        ("err", c_int),
        ("topic", c_void_p),
        ("partition", c_int32),
        ("payload", c_void_p),
        ("size", c_size_t),
        ("key", c_void_p),
        ("key_size", c_size_t),
        ("offset", c_int64),
        ("private", c_void_p),
    ]

    def value(self, most_bytes: int) -> bytes:
        """Returns the first bytes of the value. A null value gives empty bytes."""
        return ctypes.string_at(self.payload, min(self.size, most_bytes)) if self.payload else b""


class _TopicPartition(ctypes.Structure):
    """rd_kafka_topic_partition_t."""

    _fields_ = [
        ("topic", c_char_p),
        ("partition", c_int32),
        ("offset", c_int64),
        ("metadata", c_void_p),
        ("metadata_size", c_size_t),
        ("opaque", c_void_p),
        ("err", c_int),
        ("private", c_void_p),
    ]


class _TopicPartitionList(ctypes.Structure):
    """rd_kafka_topic_partition_list_t."""

    _fields_ = [("cnt", c_int), ("size", c_int), ("elems", ctypes.POINTER(_TopicPartition))]


class Functions(NamedTuple):
    """Addresses of the functions that compiled code calls for each message."""

    timestamp: int
    headers: int
    last_header: int
    destroy: int


class Library:
    """The functions of librdkafka, by their names without `rd_kafka_`."""

    def __init__(self, path: str) -> None:
        loaded = ctypes.CDLL(path)
        for name, (result, *arguments) in _SIGNATURES.items():
            function = getattr(loaded, f"rd_kafka_{name}")
            function.restype, function.argtypes = result, arguments
            setattr(self, name, function)
        names = ("message_timestamp", "message_headers", "header_get_last", "message_destroy")
        self.functions = Functions(*(ctypes.cast(getattr(self, name), c_void_p).value or 0 for name in names))

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(name)


@cache
def library() -> Library:
    """Returns the library that confluent-kafka loaded. Raises EnvironmentProblem if it cannot be called directly."""
    package = Path(confluent_kafka.__file__).parent
    folders = (package.with_name("confluent_kafka.libs"), package / ".dylibs")
    paths = [path for folder in folders for path in sorted(folder.glob("librdkafka*"))]
    if len(paths) != 1:
        raise EnvironmentProblem(f"Cannot locate librdkafka: confluent-kafka bundles {len(paths)} copies, not one")
    if ctypes.sizeof(c_void_p) != 8 or sys.byteorder != "little":
        raise EnvironmentProblem("Unsupported platform: calling librdkafka needs a 64-bit little-endian machine")
    try:
        found = Library(str(paths[0]))
    except (OSError, AttributeError) as error:
        raise EnvironmentProblem(f"librdkafka cannot be used: {error}") from error
    if not MIN_VERSION <= found.version() < ABOVE_VERSION or found.version() != confluent_kafka.libversion()[1]:
        raise EnvironmentProblem(f"Unsupported librdkafka version: {found.version():#x}")
    return found


class Client:
    """A simple consumer whose started partitions feed one queue. Not thread-safe."""

    def __init__(self, settings: Mapping[str, Any], on_error: Callable[[int, str], None]) -> None:
        """`on_error` is the error callback, called with a code and a text. Raises SettingsError.

        `settings` may have `oauth_cb` and `throttle_cb`, as for confluent-kafka.
        """
        self._library = library()
        # Keep a reference, because the library stores only the function's address.
        self._on_error = _ERROR_CALLBACK(
            lambda _client, code, text, _opaque: on_error(code, text.decode(errors="replace"))
        )
        texts = dict(settings)
        throttled, self._token = texts.pop("throttle_cb", lambda _: None), texts.pop("oauth_cb", None)
        self._on_throttle = _THROTTLE_CALLBACK(
            lambda _client, _name, _id, delay_ms, _opaque: throttled(SimpleNamespace(throttle_time=delay_ms / 1000))
        )
        self._on_token = _TOKEN_CALLBACK(lambda client, _config, _opaque: self._renew_token(client))
        self._client = self._made(texts)
        self._queue = self._library.queue_new(self._client)
        self._topics: dict[str, int] = {}

    def _made(self, settings: Mapping[str, str]) -> int:
        reason = ctypes.create_string_buffer(_REASON_BYTES)
        conf = self._library.conf_new()
        self._library.conf_set_error_cb(conf, self._on_error)
        self._library.conf_set_throttle_cb(conf, self._on_throttle)
        if self._token is not None:
            self._library.conf_set_oauthbearer_token_refresh_cb(conf, self._on_token)
            self._library.conf_enable_sasl_queue(conf, 1)
        made = None
        if all(
            self._library.conf_set(conf, name.encode(), value.encode(), reason, len(reason)) == _CONF_OK
            for name, value in settings.items()
        ):
            made = self._library.new(_CONSUMER, conf, reason, len(reason))
        if not made:
            self._library.conf_destroy(conf)
            raise SettingsError(
                f"librdkafka rejected its settings: {reason.value.decode(errors='replace')}",
                remedy="Correct the kafka.* settings",
            )
        if self._token is not None:  # The library's own thread renews the token, also while the reader is idle.
            self._library.sasl_background_callbacks_enable(made)
        return int(made)

    def _renew_token(self, client: int) -> None:
        """Gives the library a token, or the reason why there is none. After a failure it asks again in 10 s."""
        try:
            value, expires_s, principal, extensions = self._token(None)
        except Error as error:
            self._library.oauthbearer_set_token_failure(client, str(error).encode(errors="replace"))
            return
        words = [word.encode() for pair in extensions.items() for word in pair]
        reason = ctypes.create_string_buffer(_REASON_BYTES)
        token = (value.encode(), int(expires_s * 1000), principal.encode(), (c_char_p * len(words))(*words), len(words))
        if self._library.oauthbearer_set_token(client, *token, reason, len(reason)):
            self._library.oauthbearer_set_token_failure(client, reason.value)

    def start(self, topic: str, partition: int, offset: int) -> None:
        """Starts fetching a partition at `offset`. The partition must not be started already."""
        self._require(self._library.consume_start_queue(self._topic(topic), partition, offset, self._queue), topic)

    def stop(self, topic: str, partition: int) -> None:
        """Stops fetching a partition and discards its queued messages."""
        self._require(self._library.consume_stop(self._topic(topic), partition), topic)

    def keep(self, topics: Collection[str]) -> None:
        """Releases all other topics. None of their partitions may be started."""
        for name in self._topics.keys() - set(topics):
            self._library.topic_destroy(self._topics.pop(name))

    def poll(self, addresses: Addresses, most: int, timeout_ms: int) -> int:
        """Stores the addresses of up to `most` messages and returns their number. Waits up to the timeout to fill."""
        got = self._library.consume_batch_queue(self._queue, timeout_ms, addresses.ctypes.data, most)
        if got < 0:
            raise BrokerUnavailable(f"librdkafka cannot read: {self._last_error()}")
        return int(got)

    def hear(self) -> None:
        """Runs the error callback for any pending errors."""
        self._library.poll(self._client, 0)

    def pause(self, places: Collection[tuple[str, int]]) -> None:
        """Pauses started partitions. Their queued messages are fetched again after `resume`.

        This does not block, whereas `stop` waits for the library's thread once per partition.
        """
        with self._listed(places) as listed:
            self._library.pause_partitions(self._client, listed)

    def resume(self, places: Collection[tuple[str, int]]) -> None:
        """Resumes paused partitions after the last message that was taken from the queue.

        A partition stays paused forever if the library has not yet processed its pause. Stop another partition first,
        which waits for that. The fetcher thread may also sleep for a second before it notices the resume. Start another
        partition on the same broker afterwards to wake it.
        """
        with self._listed(places) as listed:
            self._library.resume_partitions(self._client, listed)

    def positions(self, places: Collection[tuple[str, int]]) -> list[int | None]:
        """Returns each partition's offset after the last message or transaction marker taken from the queue."""
        with self._listed(places) as listed:
            self._library.position(self._client, listed)
            elements = ctypes.cast(listed, ctypes.POINTER(_TopicPartitionList)).contents.elems
            offsets = [int(elements[at].offset) for at in range(len(places))]
        return [None if offset == _NO_OFFSET else offset for offset in offsets]

    @contextmanager
    def _listed(self, places: Collection[tuple[str, int]]) -> Iterator[int]:
        """Builds librdkafka's list structure for these partitions."""
        listed = self._library.topic_partition_list_new(len(places))
        try:
            for topic, partition in places:
                self._library.topic_partition_list_add(listed, topic.encode(), partition)
            yield listed
        finally:
            self._library.topic_partition_list_destroy(listed)

    def high_watermark(self, topic: str, partition: int) -> int:
        """Returns the partition's high watermark at the last fetch, or 0 if it is unknown."""
        low, high = c_int64(), c_int64()
        code = self._library.get_watermark_offsets(self._client, topic.encode(), partition, byref(low), byref(high))
        return max(0, high.value) if code == 0 else 0

    def topic_name(self, topic: int) -> str:
        """The name of a message's topic."""
        return str(self._library.topic_name(topic).decode())

    def broker(self, message: int) -> int:
        """Returns the id of the broker that sent the message at this address, or -1 if it is unknown."""
        return int(self._library.message_broker_id(message))

    def close(self) -> None:
        """Closes the connections. All partitions must have been stopped."""
        for topic in self._topics.values():
            self._library.topic_destroy(topic)
        self._library.queue_destroy(self._queue)
        self._library.destroy_flags(self._client, _NO_CONSUMER_CLOSE)

    def _topic(self, name: str) -> int:
        if name not in self._topics:
            self._topics[name] = int(self._library.topic_new(self._client, name.encode(), None) or 0)
        return self._topics[name]

    def _require(self, result: int, topic: str) -> None:
        if result:
            raise BrokerUnavailable(f"librdkafka cannot read topic {topic}: {self._last_error()}")

    def _last_error(self) -> str:
        return str(self._library.err2str(self._library.last_error()).decode())
