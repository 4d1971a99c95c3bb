"""Receipts carry a replica's service, code version and digests. On in-memory Kafka."""

from array import array
from itertools import accumulate

import pytest
from live_delivery.domain import CutSimulation
from sim.small_domain import await_ready

from totalorder.errors import SettingsError
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sequencer.wire.receipts_decoder import decode_receipts
from totalorder.subscriber.receipts.digest_log import DigestLog

LABELS = {"replica_of": "ledger", "code_version": "1.4"}
BASE = 2**32 - 50


def reported(sim):
    """Return the labels, the digest and the sum of each receipt that was sent."""
    rows = []
    for record in sim.kafka.ever(Partition("d.receipts", stamps_partition("s", sim.kafka.topics["d.receipts"]))):
        found = decode_receipts(record.value, dict(record.headers))
        digests = zip(found.digest.tolist(), found.digest_sum.tolist(), strict=True)
        rows += ((found.replica_of, found.code_version, *pair) for pair in digests)
    return rows


def apply(subscriber, count):
    """Acknowledge events as a service does, with ten times its number as each one's digest. Returns their rows."""
    sums = [total % 2**32 for total in accumulate(range(10, 10 * count + 1, 10), initial=BASE)]
    for number in range(1, count + 1):
        event = subscriber.poll(60)
        subscriber._source.journal.note_digests([event.sequence], array("I", [sums[number]]), before=sums[number - 1])
        subscriber.ack(event)
    return [(*LABELS.values(), 10 * number, sums[number]) for number in range(1, count + 1)]


def test_live_receipts_keep_their_digests_until_the_stamps_arrive():
    sim = CutSimulation()
    sim.has_standby = True
    subscriber = sim.subscriber("ab", live=True, live_transport=sim.transport(), **LABELS)
    sim.running = False
    for _ in range(5):
        sim.write("a", "")
    expected = apply(subscriber, 5)
    assert reported(sim) == []

    sim.running = True
    assert subscriber.poll(5) is None
    subscriber.close()
    assert reported(sim) == expected


def test_the_next_process_sends_carried_digests_with_their_own_version():
    sim = CutSimulation()
    subscriber = sim.subscriber("ab", **LABELS)
    for _ in range(30):
        sim.write("a", "")
    await_ready(subscriber, 30)
    expected = apply(subscriber, 4)
    assert reported(sim) == []

    sim.subscriber("ab", replica_of="ledger", code_version="1.5")
    assert reported(sim) == expected


def test_the_log_has_no_digest_for_numbers_that_were_skipped_or_forgotten():
    log = DigestLog()
    log.add(iter([1, 2, 5]), array("I", [5, 3, 9]), 0)
    log.add([6], array("I", [10]), 9)
    log.add([7], array("I", [101]), 100)
    digests, sums = log.between(1, 8)
    assert digests.tolist() == [5, 2**32 - 2, -1, -1, 6, 1, 1, -1]
    assert sums.tolist() == [5, 3, -1, -1, 9, 10, 101, -1]

    log.forget(5)
    assert log.between(2, 6)[1].tolist()[::4] == [-1, 10]
    log.forget(7)
    assert not log


@pytest.mark.parametrize(
    "option", [{"replica_of": "a b"}, *({"code_version": text} for text in ("", "x" * 101, "\x1b[2J", "\ud800", 1.4))]
)
def test_an_invalid_label_is_refused(option):
    with pytest.raises(SettingsError, match=f"Invalid {next(iter(option))}"):
        CutSimulation().subscriber("ab", **option)
