"""How `totalorder bench subscriber` summarises its measurements."""

from collections.abc import Sequence

import pytest

from totalorder.bench.harness.outcome import Size
from totalorder.bench.subscriber.command import PLANS, _id, _skewed, summary, tables
from totalorder.bench.subscriber.readers import OWN_LOOPS, READERS, SAVING_EACH, Reader, ReadResult

ALONE = Reader(client="kafka-python", face="poll", is_ordered=False)
BATCHES = Reader(client="kafka-python", face="poll_batch", is_ordered=True)


def reading(*, cpu_s: float, wall_s: float = 2.0) -> ReadResult:
    return ReadResult(events=1_000, cpu_s=cpu_s, wall_s=wall_s, first_s=0.5, most_mb=100.0, idle=0.004)


def found() -> dict[str, dict[Reader, Sequence[ReadResult]]]:
    of_all: dict[Reader, Sequence[ReadResult]] = {reader: [reading(cpu_s=1.0)] for reader in READERS}
    return {"even": of_all | {ALONE: [reading(cpu_s=0.1), reading(cpu_s=0.3), reading(cpu_s=0.2)]}}


def test_a_subscriber_is_compared_with_the_client_that_it_reads_by() -> None:
    figures = summary(found())["even"]
    assert figures["alone_kafka-python_poll"]["per_cpu_s"] == pytest.approx(5_000), "the median of three trials"
    assert "of_client" not in figures["alone_kafka-python_poll"]
    assert figures["ordered_kafka-python_poll_batch"]["of_client"] == pytest.approx(0.2)
    assert figures["ordered_kafka-python_poll_batch"]["aim"] == 0.8
    assert figures["ordered_confluent_poll_batch"]["of_client"] == pytest.approx(1.0)


def test_every_reader_has_its_row_in_each_table() -> None:
    rates, rest = tables(found())
    assert [row[0] for row in rates.rows] == [reader.label for reader in READERS] == [row[0] for row in rest.rows]
    row = dict(zip(rates.columns, rates.rows[READERS.index(BATCHES)], strict=True))
    assert row == {
        "reader": "Subscriber, kafka-python poll_batch",
        "per CPU second": "1,000",
        "relative to client": "0.20",
        "per second": "500",
    }
    assert rest.rows[0][1:] == ("0.50", "100", "0.4%")


def test_saving_each_ack_is_measured_only_in_the_api_comparison() -> None:
    plan = PLANS[Size.FULL]
    readers = plan.readers_of("faces")
    rates, _ = tables({"faces": {reader: [reading(cpu_s=1.0)] for reader in readers}})
    assert [(row[0], row[2]) for row in rates.rows[-4:]] == [
        (f"Subscriber, {client} {face} saving each ack", "1.00")
        for client in ("kafka-python", "confluent")
        for face in ("iterator", "poll_batch")
    ]
    ordered = [reader for reader in readers if reader.is_ordered]
    assert len({_id("faces", reader, 0) for reader in ordered}) == len(ordered)
    assert [reader.timed_of(plan.events_of("faces")) for reader in SAVING_EACH] == [1_000, 100_000] * 2
    assert plan.readers_of("even") == plan.readers_of("skewed") == READERS
    assert len(PLANS[Size.SMOKE].readers_of("faces")) == len(READERS) + len(OWN_LOOPS), "they add no smoke trials"


def test_skewed_load_sends_most_events_to_the_first_topic() -> None:
    turn = _skewed(("e", "f", "g", "h"))
    assert (len(turn), turn.count("e"), set(turn)) == (32, 29, {"e", "f", "g", "h"})
