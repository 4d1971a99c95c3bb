"""The format of the history's records."""

import pytest

from totalorder.errors import StateError
from totalorder.service.history.records import EncodedRun, Lead, Origin, Status, Topics, decode, encode

TOPICS = Topics(handled=("orders",))
ORIGIN = Origin(at_ms=0, by="a", start="now", rows=2**62, is_upgraded=False, topics=TOPICS)


def status_with(keys, sums):
    run = EncodedRun(keys=keys, sums=sums, at_ms=0, release="r")
    return Status(replica="a", turn="t", release="r", handles=(), lead=Lead(), origin=ORIGIN, topics=TOPICS, run=run)


STATUS = status_with(b"\xff" * 8, b"\xfe" * 4)


def test_a_record_is_read_back_with_the_site_that_it_came_from():
    assert decode(encode(STATUS), "eu") == STATUS.model_copy(update={"site": "eu"})


@pytest.mark.parametrize(
    "value",
    [
        *(None, b"\xff", b"[]", b"{}", b'{"v": 1, "kind": "other"}', b'{"v": 1, "kind": "trust"}', encode(STATUS)[:-9]),
        *(encode(status_with(b"12345678", b"")), encode(status_with(b"12", b"1")), b'{"v": 2}'),
    ],
    ids=range(10),
)
def test_a_malformed_record_is_refused(value):
    with pytest.raises(ValueError, match=r"validation error|not one sum for each key"):
        decode(value, None)


@pytest.mark.parametrize("value", [b'{"v": 2, "kind": "other"}', b'{"v": 2, "kind": "seal"}'])
def test_a_record_of_a_later_version_is_not_skipped(value):
    with pytest.raises(StateError, match="has version 2"):
        decode(value, None)
