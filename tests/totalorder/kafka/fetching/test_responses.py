"""The two ways of reading a partition of a Fetch response agree."""

import struct

import pytest

from totalorder.kafka.connection.protocol import Cursor, uvarint
from totalorder.kafka.fetching.session import _read_partition, _read_usual


@pytest.mark.parametrize("size", [None, 0, 126, 127, 16_382, 16_383])
@pytest.mark.parametrize("aborted", [b"\0", b"\1", b"\2" + bytes(17)])
@pytest.mark.parametrize("tags", [b"\0", b"\1\0\1x"])
def test_the_usual_partition_is_read_like_any_other(size, aborted, tags):
    records = b"\0" if size is None else uvarint(size + 1) + b"r" * size
    answer = struct.pack(">ihqqq", 3, 0, 9, 8, 0) + aborted + struct.pack(">i", -1) + records + tags + b"\0\0"
    quick, general = Cursor(answer), Cursor(answer)
    found, (partition, fields) = _read_usual(answer, quick), _read_partition(answer, general)
    if len(aborted) == len(tags) == 1 and size not in (None, 16_383):
        assert (found, quick.at) == ((partition, (*fields[:2], (), *fields[3:])), general.at)
    else:
        assert (found, quick.at) == (None, 0)
