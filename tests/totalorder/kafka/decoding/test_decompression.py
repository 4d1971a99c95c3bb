"""The decoder limits the decompressed size of a batch."""

import re
import subprocess
import sys
import tracemalloc
from collections.abc import Callable
from typing import Any

import pytest
from builders import packed_batches
from builders.packed_batches import CODECS, MB
from kafka import TopicPartition
from kafka.consumer.fetcher import Fetcher
from kafka.record import MemoryRecords, MemoryRecordsBuilder

from totalorder.config import make_settings
from totalorder.errors import Error
from totalorder.kafka.decoding import compression as decompression
from totalorder.kafka.decoding.batches import Part, decode
from totalorder.kafka.decoding.compression import MAX_UNPACKED_BYTES
from totalorder.kafka.log.reader import LogReader
from totalorder.kafka.transport import Partition
from totalorder.local.broker import LocalBroker

NewTopic = Callable[..., str]
AT = TopicPartition("orders", 3)


class UnreadableError(Exception):
    """The decoder has reported a fault."""


@pytest.fixture
def read() -> Callable[[bytes], list[Any]]:
    """Returns a function that decodes a fetch response."""

    def all_of(content: bytes) -> list[Any]:
        ((block, _, _, fault, _),) = decode(content, [Part(0, len(content), 0)])
        if fault:
            raise UnreadableError(fault)
        return block.records(Partition(*AT))

    return all_of


def built(compression: int, values: list[bytes]) -> bytes:
    builder = MemoryRecordsBuilder(2, compression, 1 << 30)
    for value in values:
        assert builder.append(7, b"key", value, [("h", b"x")]) is not None
    builder.close()
    return bytes(builder.buffer())


@pytest.mark.parametrize("count", [1, 100])
@pytest.mark.parametrize("compression", range(5))
def test_decompressed_records_match_kafka_python(
    read: Callable[[bytes], list[Any]], compression: int, count: int
) -> None:
    content = built(compression, [b"%d" % number * 50 for number in range(count)])
    content += count.to_bytes(8) + content[8:]
    expected = Fetcher.PartitionRecords(0, AT, MemoryRecords(content)).take(1_000)
    assert len(expected) == 2 * count
    found = read(content)
    assert [(one.offset, one.key, one.value, tuple(one.headers), one.timestamp_ms) for one in found] == [
        (one.offset, one.key, one.value, tuple(one.headers), one.timestamp) for one in expected
    ]


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_a_batch_may_have_so_many_bytes_unpacked_and_no_more(
    read: Callable[[bytes], list[Any]], codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    content = packed_batches.zeros(5_000, codec)
    (whole,) = read(content)
    assert whole.value == bytes(5_000)
    beside = 9  # The lengths and other fields around the value.
    monkeypatch.setattr(decompression, "MAX_UNPACKED_BYTES", 5_000 + beside)
    monkeypatch.setattr("totalorder.kafka.decoding.batches.UNPACKED_BYTES", 5_000)  # the compiled lz4 has less room
    assert read(content) == [whole]
    with pytest.raises(UnreadableError, match=r"has more than 5,009 bytes when decompressed"):
        read(packed_batches.zeros(5_001, codec))


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_concatenated_frames_are_all_decompressed(read: Callable[[bytes], list[Any]], codec: str) -> None:
    plain = built(0, [b"some", b"values"])
    whole, content = read(plain), plain[packed_batches.HEAD_BYTES :]
    attributes, compress = CODECS[codec]
    found = read(
        packed_batches.packed(compress(content[:9]) + compress(b"") + compress(content[9:]), attributes, count=2)
    )
    assert [one.value for one in found] == [one.value for one in whole] == [b"some", b"values"]


def test_a_large_batch_is_decompressed_whole(read: Callable[[bytes], list[Any]]) -> None:
    values = [bytes([number]) * 100_000 for number in range(50)]
    assert [one.value for one in read(built(4, values))] == values


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_oversized_batch_is_refused_with_bounded_memory(
    read: Callable[[bytes], list[Any]], codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decompression, "MAX_UNPACKED_BYTES", 2 * MB)
    content = packed_batches.zeros(64 * MB, codec)
    tracemalloc.start()
    try:
        with pytest.raises(UnreadableError, match="when decompressed"):
            read(content)
        most = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert most < 12 * MB


@pytest.mark.parametrize("codec", sorted(CODECS))
def test_damaged_batch_raises_instead_of_being_skipped(read: Callable[[bytes], list[Any]], codec: str) -> None:
    for content in (b"", b"rubbish", CODECS[codec][1](bytes(5_000))[:-9]):
        with pytest.raises(UnreadableError, match=r"cannot be decompressed|lengths do not add up"):
            read(packed_batches.packed(content, CODECS[codec][0]))


# --- on a broker ------------------------------------------------------------------------------------------------------

_READING = """
import resource, sys
from totalorder.errors import EventsLost
from totalorder.kafka.builtin import transport as kafka_python
from totalorder.kafka.librdkafka import transport as librdkafka
from totalorder.kafka.transport import Partition

servers, topic = sys.argv[1:]
transport = TRANSPORT(servers, prompt=[topic])
transport.read(Partition(topic, 0), 0)
before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
try:
    while not transport.poll(1):
        pass
except EventsLost as error:
    print((resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before) // 1024, error)
"""


def stopped(transport: str, broker: LocalBroker, topic: str) -> tuple[int, str]:
    """Reads the topic in a new process. Returns that process's memory growth in MB, and its error."""
    command = [sys.executable, "-c", _READING.replace("TRANSPORT", transport), broker.bootstrap_servers, topic]
    told = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    grown_mb, _, words = told.partition(" ")
    return int(grown_mb), words


@pytest.fixture(scope="module")
def gigabyte() -> bytes:
    """A batch that decompresses to a gigabyte."""
    batch = packed_batches.zeros(1_000 * MB, "zstd")
    assert len(batch) < 50_000
    return batch


@pytest.mark.broker
def test_some_kilobytes_that_a_broker_takes_do_not_become_a_gigabyte_in_a_subscriber(
    broker: LocalBroker, new_topic: NewTopic, gigabyte: bytes
) -> None:
    topic = new_topic("packed")
    assert packed_batches.publish(broker.bootstrap_servers, topic, gigabyte) == 0
    grown_mb, words = stopped("kafka_python.BuiltinTransport", broker, topic)
    assert f"{topic}[0]@0 has more than {MAX_UNPACKED_BYTES:,} bytes when decompressed" in words
    assert grown_mb < 400


@pytest.mark.broker
def test_librdkafka_unpacks_no_more_zstd_than_it_may_receive(
    broker: LocalBroker, new_topic: NewTopic, gigabyte: bytes
) -> None:
    """librdkafka has no limit for gzip and lz4, as docs/operations/security.md states."""
    topic = new_topic("packed")
    assert packed_batches.publish(broker.bootstrap_servers, topic, gigabyte) == 0
    _, words = stopped("librdkafka.LibrdkafkaTransport", broker, topic)
    assert re.search(rf"{topic}\[0\]@0 cannot be read: .*Decompression", words) is not None


@pytest.mark.broker
def test_range_reads_limit_decompression(
    broker: LocalBroker, new_topic: NewTopic, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(decompression, "MAX_UNPACKED_BYTES", 2 * MB)
    topic = new_topic("packed")
    assert packed_batches.publish(broker.bootstrap_servers, topic, packed_batches.zeros(3 * MB, "gzip")) == 0
    settings = make_settings(domain="d", topics=[topic], bootstrap_servers=broker.bootstrap_servers, checkpoint_dir="/")
    with (
        pytest.raises(Error, match=rf"{topic}\[0\]@0 has more than 2,097,152 bytes when decompressed"),
        LogReader.of(settings) as reader,
    ):
        list(reader.records(reader.held({topic: 1})))
