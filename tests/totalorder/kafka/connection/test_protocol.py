"""Compares request encoding and response decoding with kafka-python's, and checks malformed responses."""

import random
from typing import Any
from uuid import UUID

import numpy as np
import pytest
from hypothesis import given, strategies as st
from kafka.protocol.consumer import ListOffsetsRequest, ListOffsetsResponse
from kafka.protocol.metadata import MetadataRequest, MetadataResponse

from totalorder.kafka.connection.protocol import (
    EARLIEST,
    LATEST,
    LIST_OFFSETS,
    METADATA,
    OffsetsRequest,
    ResponseError,
    TopicMetadata,
    metadata_request,
    read_metadata,
)
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import Ends

NAMES = st.text(min_size=1, max_size=200)
ASKED = st.lists(st.tuples(NAMES, st.integers(0, 1 << 20)), unique=True, min_size=1, max_size=30)
INT64, INT32 = st.integers(-1, (1 << 63) - 1), st.integers(-1, (1 << 31) - 1)
SEEDS = st.integers(0, 1 << 32)


def encoded(message: Any, version: int, number: int, client_id: str | None = None) -> bytes:
    """Encodes a message with kafka-python, with its header but without the length prefix."""
    message.API_VERSION = version
    message.with_header(correlation_id=number, **({"client_id": client_id} if client_id else {}))
    return bytes(message.encode(header=True))


def unframed(request: bytes) -> bytes:
    assert int.from_bytes(request[:4], "big") == len(request) - 4
    return request[4:]


# --- offsets ----------------------------------------------------------------------------------------------------------


def offsets_answer(told: list[tuple[str, int, int, int, int]], throttle_ms: int = 0, version: int = 6) -> bytes:
    """Encodes (topic, partition, error, offset, epoch) tuples. Topics appear in order of first occurrence."""
    topics: dict[str, list[Any]] = {}
    for topic, partition, error, offset, epoch in told:
        entry = ListOffsetsResponse.ListOffsetsTopicResponse.ListOffsetsPartitionResponse(
            partition_index=partition, error_code=error, timestamp=-1, offset=offset, leader_epoch=epoch
        )
        topics.setdefault(topic, []).append(entry)
    listed = [
        ListOffsetsResponse.ListOffsetsTopicResponse(name=name, partitions=parts) for name, parts in topics.items()
    ]
    return encoded(ListOffsetsResponse(throttle_time_ms=throttle_ms, topics=listed), version, LIST_OFFSETS.key)


@given(ASKED, st.one_of(st.just(LATEST), st.just(EARLIEST), INT64), st.integers(2, 6))
def test_offsets_request_matches_kafka_python(asked: list[tuple[str, int]], time_ms: int, version: int) -> None:
    topics: dict[str, list[Any]] = {}
    for topic, partition in asked:
        entry = ListOffsetsRequest.ListOffsetsTopic.ListOffsetsPartition(
            partition_index=partition, current_leader_epoch=-1, timestamp=time_ms
        )
        topics.setdefault(topic, []).append(entry)
    listed = [ListOffsetsRequest.ListOffsetsTopic(name=name, partitions=parts) for name, parts in topics.items()]
    twin = ListOffsetsRequest(replica_id=-1, isolation_level=1, topics=listed)
    assert unframed(OffsetsRequest(asked, time_ms).request(version)) == encoded(
        twin, version, LIST_OFFSETS.key, "totalorder-look"
    )


@given(ASKED, SEEDS)
def test_offsets_are_returned_in_request_order(asked: list[tuple[str, int]], seed: int) -> None:
    """This holds for any order in the response, even if the order changes between responses."""
    chance = random.Random(seed)
    question = OffsetsRequest(asked)
    for version in chance.choices(range(2, 7), k=3) * 2:
        question.request(version)
        epochs = 1 << 31 if version >= 4 else 0
        numbers = [
            (chance.choice([0, 0, 6]), chance.randrange(-1, 1 << 63), chance.randrange(-1, epochs)) for _ in asked
        ]
        told = [(*source, *found) for source, found in zip(asked, numbers, strict=True)]
        if chance.random() < 0.5:
            chance.shuffle(told)
        read = question.read(offsets_answer(told, throttle_ms=7, version=version))
        assert read.throttle_ms == 7
        columns = zip(read.error.tolist(), read.offset.tolist(), read.epoch.tolist(), strict=True)
        assert list(columns) == numbers


def test_a_partition_that_was_switched_to_diskless_is_still_sampled() -> None:
    """Aiven then reports each end offset with epoch 0, although the partition's metadata keeps the real epoch."""
    ends = Ends(timeout_s=1.0)
    ends.watch([Source("orders", "id", 0)])
    for now_s, (current, end, reported) in enumerate([(3, 5, 3), (4, 6, 0), (4, 7, 0)]):
        offsets = OffsetsRequest([("orders", 0)], epochs=[current]).read(
            offsets_answer([("orders", 0, 0, end, reported)])
        )
        ends.begin(now_s)
        ends.take(np.array([0]), offsets)
        sample = ends.judge(now_s + 2.0)
        assert sample is not None
        assert (sample.ends.tolist(), sample.silent) == ([end], frozenset())


@pytest.mark.parametrize(("time_ms", "current"), [(LATEST, 0), (LATEST, -1), (EARLIEST, 4), (1_000, 4)])
def test_epoch_0_is_kept_where_it_can_be_true(time_ms: int, current: int) -> None:
    question = OffsetsRequest([("orders", 0)], time_ms, epochs=[current])
    assert question.read(offsets_answer([("orders", 0, 0, 5, 0)])).epoch.tolist() == [0]


def test_an_equal_answer_is_the_same_object() -> None:
    question = OffsetsRequest([("orders", 0), ("orders", 1)])
    told = [("orders", 0, 0, 5, 1), ("orders", 1, 0, 6, 1)]
    first = question.read(offsets_answer(told))
    assert question.read(offsets_answer(told)) is first
    told[1] = ("orders", 1, 0, 7, 1)
    second = question.read(offsets_answer(told))
    assert second.offset.tolist() == [5, 7]
    assert first.offset.tolist() == [5, 6]


@pytest.mark.parametrize(
    "told",
    [
        [("orders", 0, 0, 5, 1)],
        [("orders", 0, 0, 5, 1), ("orders", 0, 0, 5, 1)],
        [("orders", 0, 0, 5, 1), ("orders", 2, 0, 5, 1)],
        [("orders", 0, 0, 5, 1), ("payments", 1, 0, 5, 1)],
        [("orders", 0, 0, 5, 1), ("orders", 1, 0, 6, 1), ("orders", 2, 0, 6, 1)],
        [("orders", 0, 0, -2, 1), ("orders", 1, 0, 6, 1)],
        [("orders", 0, 0, 0, -2), ("orders", 1, 0, 6, 1)],
    ],
)
def test_response_to_another_request_is_refused(told: list[tuple[str, int, int, int, int]]) -> None:
    """This also holds after a valid response."""
    right = offsets_answer([("orders", 0, 0, 5, 1), ("orders", 1, 0, 6, 1)])
    for answers in ([], [right]):
        question = OffsetsRequest([("orders", 0), ("orders", 1)])
        for answer in answers:
            question.read(answer)
        with pytest.raises(ResponseError):
            question.read(offsets_answer(told))
        assert question.read(right).offset.tolist() == [5, 6]


def test_response_with_trailing_bytes_is_refused() -> None:
    for longer in (b"\0", bytes(27)):
        with pytest.raises(ResponseError, match="longer than it should be"):
            OffsetsRequest([("orders", 0)]).read(offsets_answer([("orders", 0, 0, 5, 1)]) + longer)
        with pytest.raises(ResponseError, match="longer than it should be"):
            read_metadata(metadata_answer({1: ("localhost", 9092)}, {}, {}) + longer, 11)


def mutated(answer: bytes, chance: random.Random) -> bytes:
    """Changes, removes or inserts some bytes, or truncates the response."""
    data = bytearray(answer)
    for _ in range(chance.choice([1, 1, 2, 5])):
        at = chance.randrange(len(data) + 1)
        kind = chance.randrange(4)
        if kind == 0 and at < len(data):
            data[at] = chance.choice([0, 1, 0x7F, 0x80, 0xFF, chance.randrange(256)])
        elif kind == 1:
            data[at : at + chance.randrange(1, 9)] = b""
        elif kind == 2:
            data[at:at] = chance.randbytes(chance.randrange(1, 9))
        else:
            del data[at:]
    return bytes(data)


@given(SEEDS)
def test_damaged_offsets_response_is_refused_or_decodes_as_in_kafka_python(seed: int) -> None:
    chance = random.Random(seed)
    asked = [(topic, partition) for topic in ("orders", "payments") for partition in range(chance.randrange(1, 9))]
    right = offsets_answer([(*source, 0, 5, 1) for source in asked])
    question = OffsetsRequest(asked)
    if chance.random() < 0.5:
        question.read(right)
    broken = mutated(right, chance)
    try:
        read = question.read(broken)
    except ResponseError:
        return
    assert len(read.offset) == len(read.error) == len(read.epoch) == len(asked)
    assert int(read.offset.min()) >= -1
    # kafka-python decodes the same values from these bytes.
    twin = ListOffsetsResponse.decode(broken, version=6, header=True)
    found = {(topic.name, part.partition_index): part for topic in twin.topics for part in topic.partitions}
    assert [found[source].offset for source in asked] == read.offset.tolist()
    assert [found[source].error_code for source in asked] == read.error.tolist()


# --- topics -----------------------------------------------------------------------------------------------------------

BROKERS = st.dictionaries(INT32, st.tuples(NAMES, st.integers(1, 65535)), min_size=1, max_size=4)
TOPICS = st.dictionaries(NAMES, st.tuples(st.uuids(), st.lists(INT32, min_size=1, max_size=9)), max_size=5)


def metadata_answer(
    brokers: dict[int, tuple[str, int]],
    topics: dict[str, tuple[UUID, list[int]]],
    errors: dict[str, int],
    *,
    shuffled: random.Random | None = None,
) -> bytes:
    def partition(index: int, leader: int) -> Any:
        return MetadataResponse.MetadataResponseTopic.MetadataResponsePartition(
            error_code=0 if leader >= 0 else 5,
            partition_index=index,
            leader_id=leader,
            leader_epoch=3,
            replica_nodes=[leader, 2],
            isr_nodes=[leader],
            offline_replicas=[2],
        )

    listed = []
    for name, (topic_id, leaders) in topics.items():
        parts = [partition(index, leader) for index, leader in enumerate(leaders)]
        if shuffled is not None:
            shuffled.shuffle(parts)
        listed.append(topic_of(0, name, topic_id, parts))
    listed += [topic_of(code, name, UUID(int=0), []) for name, code in errors.items()]
    named = [
        MetadataResponse.MetadataResponseBroker(node_id=number, host=host, port=at, rack=None)
        for number, (host, at) in brokers.items()
    ]
    answer = MetadataResponse(
        throttle_time_ms=0, brokers=named, cluster_id="c", controller_id=1, topics=listed, error_code=0
    )
    return encoded(answer, 11, METADATA.key)


def topic_of(code: int, name: str, topic_id: UUID, partitions: list[Any]) -> Any:
    return MetadataResponse.MetadataResponseTopic(
        error_code=code,
        name=name,
        topic_id=topic_id,
        is_internal=False,
        partitions=partitions,
    )


@given(st.sets(NAMES, max_size=9), st.integers(10, 11))
def test_metadata_request_matches_kafka_python(names: set[str], version: int) -> None:
    topics = [MetadataRequest.MetadataRequestTopic(topic_id=UUID(int=0), name=name) for name in sorted(names)]
    twin = MetadataRequest(topics=topics, allow_auto_topic_creation=False, include_topic_authorized_operations=False)
    assert unframed(metadata_request(names, version)) == encoded(twin, version, METADATA.key, "totalorder-look")


@given(BROKERS, TOPICS, SEEDS)
def test_topics_are_read(
    brokers: dict[int, tuple[str, int]], topics: dict[str, tuple[UUID, list[int]]], seed: int
) -> None:
    codes = zip(topics, (3, 29, 3, 5, 17), strict=False)
    errors = {name + "?": code for name, code in codes if name + "?" not in topics}
    cluster = read_metadata(metadata_answer(brokers, topics, errors, shuffled=random.Random(seed)), 11)
    assert cluster.brokers == brokers
    assert cluster.topics == {
        name: TopicMetadata(str(found), tuple(leaders), (3,) * len(leaders))
        for name, (found, leaders) in topics.items()
    }
    assert cluster.errors == {name: code for name, code in errors.items() if code != 3}


@pytest.mark.parametrize("port", [0, -1, 1 << 16])
def test_a_broker_without_an_address_is_refused(port: int) -> None:
    with pytest.raises(ResponseError, match="no address"):
        read_metadata(metadata_answer({1: ("localhost", port)}, {}, {}), 11)


def test_a_topic_whose_partitions_have_gaps_is_refused() -> None:
    answer = metadata_answer({1: ("localhost", 9092)}, {"orders": (UUID(int=1), [1, 1])}, {})
    entry = np.array([0, 1, 1], ">i4").tobytes()[2:]
    assert answer.count(entry) == 1
    with pytest.raises(ResponseError, match="gaps"):
        read_metadata(answer.replace(entry, np.array([0, 2, 1], ">i4").tobytes()[2:]), 11)


@given(SEEDS)
def test_damaged_metadata_response_is_refused_or_well_formed(seed: int) -> None:
    chance = random.Random(seed)
    topics = {"orders": (UUID(int=7), [1, 2, -1]), "payments": (UUID(int=8), [1])}
    right = metadata_answer({1: ("a", 1), 2: ("b", 2)}, topics, {"gone": 3})
    try:
        cluster = read_metadata(mutated(right, chance), 11)
    except ResponseError:
        return
    assert all(host and 0 < port < 1 << 16 for host, port in cluster.brokers.values())
    assert all(topic.leaders for topic in cluster.topics.values())


@pytest.mark.parametrize("size", [0, 1, 1000])
def test_random_bytes_raise_a_response_error(size: int) -> None:
    chance = random.Random(size)
    for noise in (bytes(size), b"\xff" * size, chance.randbytes(size)):
        for head in (b"", METADATA.key.to_bytes(4, "big"), LIST_OFFSETS.key.to_bytes(4, "big")):
            with pytest.raises(ResponseError):
                read_metadata(head + noise, 11)
            with pytest.raises(ResponseError):
                OffsetsRequest([("orders", 0)]).read(head + noise)


def test_response_that_declares_an_excessive_size_is_refused() -> None:
    """The response claims two billion entries in a few bytes."""
    promise = METADATA.key.to_bytes(4, "big") + b"\0" + bytes(4) + b"\xff\xff\xff\xff\x07"
    with pytest.raises(ResponseError, match="is truncated"):
        read_metadata(promise, 11)
