"""The format of the history's records, and the rules that the simulation does not draw."""

import numpy as np
import pytest

from totalorder.errors import StateError
from totalorder.service.history.agreement import Agreement
from totalorder.service.history.records import Origin, Seal, Topics, View, decode, encode
from totalorder.service.history.sums import Run

TOPICS = Topics(handled=("orders",))


def run_of(total, at_ms=0):
    return Run(keys=np.array([2**62], np.uint64), sums=np.array([total], np.uint32), at_ms=at_ms, release="r")


def started(name, *, at_ms=0, rows=0, last=None):
    agreement = Agreement(name, "r", (), View(), str)
    origin = Origin(at_ms=at_ms, by=name, start="now", rows=rows, is_upgraded=False, topics=TOPICS)
    agreement.begin(name, origin, TOPICS, last)
    return agreement


STATUS = started("a", last=run_of(2**32 - 1)).next_status(0.0)


def test_a_record_is_read_back_with_the_site_that_it_came_from():
    assert decode(encode(STATUS), "eu") == STATUS.model_copy(update={"site": "eu"})


@pytest.mark.parametrize(
    "value",
    [
        *(None, b"\xff", b"[]", b"{}", b'{"v": 1, "kind": "other"}', b'{"v": 1, "kind": "trust"}', encode(STATUS)[:-9]),
        encode(STATUS.model_copy(update={"run": STATUS.run.model_copy(update={"sums": b""})})),
        encode(STATUS.model_copy(update={"run": STATUS.run.model_copy(update={"keys": b"12", "sums": b"1"})})),
    ],
    ids=range(9),
)
def test_a_malformed_record_is_refused(value):
    with pytest.raises(ValueError, match=r"validation error|not one sum for each key"):
        decode(value, None)


@pytest.mark.parametrize("value", [b'{"v": 2, "kind": "other"}', b'{"v": 2, "kind": "seal"}'])
def test_a_record_of_a_later_version_is_not_skipped(value):
    with pytest.raises(StateError, match="has version 2"):
        decode(value, None)


def test_the_sums_before_a_seal_count_for_nothing_even_if_they_are_read_again():
    reader = started("b", last=run_of(7, at_ms=5))
    status = decode(encode(STATUS), "eu")
    reader.note(status, 0, 0.0)
    assert reader.loss is not None

    reader.note(Seal(site="eu"), 1, 0.0)
    reader.note(status, 0, 0.0)
    assert reader.loss is None


def test_a_replica_with_other_starting_rows_cannot_stop_the_first_by_an_earlier_sum():
    first = started("a", at_ms=1, rows=1, last=run_of(1, at_ms=9))
    second = started("b", at_ms=2, rows=2, last=run_of(2, at_ms=3))
    standby = Agreement("b", "r", (), View(), str)
    for offset, status in enumerate([second.next_status(0.0), first.next_status(0.0)]):
        for reader in first, second, standby:
            reader.note(status, offset, 0.0)

    assert first.loss is None
    assert second.loss == standby.loss == ("its starting rows", ("a",))
