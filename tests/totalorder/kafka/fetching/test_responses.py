"""The two ways of reading a Fetch response agree."""

import struct
from uuid import UUID

import pytest

from totalorder.kafka.connection.protocol import FETCH, uvarint
from totalorder.kafka.fetching.session import Entry, FetchSession
from totalorder.kafka.topic_ids import NamedPartition

IDS = {"a": UUID(int=1), "b": UUID(int=2)}


@pytest.fixture
def session():
    made = FetchSession("client", "", is_incremental=True)
    for topic, topic_id in IDS.items():
        for number in range(200):
            made.want(NamedPartition(topic, number), Entry(str(topic_id), 0, number, 100))
    made.request(0, 0, 0)
    return made


def response(size, aborted=b"\1", tags=b"\0", partitions=2):
    records = b"\0" if size is None else uvarint(size + 1) + b"r" * size
    rest = aborted + struct.pack(">i", -1) + records + tags
    entries = b"".join(struct.pack(">ihqqq", number, 0, 9, 8, 0) + rest for number in range(partitions))
    topics = b"".join(topic_id.bytes + uvarint(partitions + 1) + entries + b"\0" for topic_id in IDS.values())
    return struct.pack(">iBihiB", FETCH, 0, 5, 0, 7, len(IDS) + 1) + topics + b"\0"


@pytest.mark.parametrize("size", [None, 0, 126, 127, 16_382, 16_383])
@pytest.mark.parametrize("aborted", [b"\0", b"\1", b"\2" + bytes(17)])
@pytest.mark.parametrize("tags", [b"\0", b"\1\0\1x"])
def test_the_usual_response_is_read_like_any_other(session, size, aborted, tags):
    for partitions in (1, 200):
        answer = response(size, aborted, tags, partitions)
        general = session._read_any(answer)
        assert len(general[1].replies) == 2 * partitions
        assert session._read_usual(answer) == (general if len(aborted) == len(tags) == 1 else None)


def test_no_damaged_response_is_read_differently(session):
    whole = response(3)
    damaged = [whole + b"\0", *(whole[:size] for size in range(len(whole)))]
    for at in range(len(whole)):
        damaged += [whole[:at] + bytes([byte]) + whole[at + 1 :] for byte in (0, 1, 2, 0x7F, 0x80, 0xFF)]

    for answer in damaged:
        if (found := session._read_usual(answer)) is not None:
            assert found == session._read_any(answer)
