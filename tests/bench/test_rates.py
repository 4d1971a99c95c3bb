"""The load, the checks and the figures of `totalorder bench rates`."""

import json
import struct
import subprocess
import sys
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest
from harness.thread_sequencer import ThreadSequencer
from kafka.record import MemoryRecords

from totalorder.bench.harness.deployment import DOMAIN, Deployment, deployed
from totalorder.bench.harness.java_producer import JavaProducer, Published
from totalorder.bench.harness.latency import Receiver
from totalorder.bench.harness.outcome import Size
from totalorder.bench.harness.readers import Reading, receive
from totalorder.bench.harness.worker import Worker
from totalorder.bench.rates import advances, backlog, ramp
from totalorder.bench.rates.backlog import LARGE_PARTITIONS, measure_large
from totalorder.bench.rates.command import tables
from totalorder.bench.rates.cost import Cost, Tally, read_backlog
from totalorder.bench.rates.plan import PLANS, WAYS
from totalorder.errors import Error, SettingsError

WRONG = [[0, 1, 2], [0, 1, 2, 2], [0, 0, 3, 3], [0, 1, 2, 3, 0], [0, 1, 2, 9]]
"""Deliveries that are not the events 0 to 3."""


def test_flags_narrow_the_plan():
    plan = PLANS[Size.FULL].narrowed({"rates": "5000, 200", "ways": "live,live", "events": 7})
    assert (plan.rates, plan.ways, plan.partitions) == ((200, 5_000), ("live",), (4, 300, 1_000))
    assert (plan.backlog(4), plan.backlog(300)) == ((7, 50_000), (7, 10_000))


def test_the_trigger_may_be_auto_and_only_given_trials_repeat_the_latency_part():
    plan = PLANS[Size.FULL]
    assert [plan.narrowed({"trigger_ms": given}).trigger_ms for given in ("auto", "3000")] == ["auto", 3_000]
    assert (plan.narrowed({}).ramps, plan.narrowed({"trials": 3, "parts": "latency"}).ramps) == (1, 3)


@pytest.mark.parametrize("given", ["soon", "-1", "30001"])
def test_an_invalid_trigger_is_named(given):
    with pytest.raises(SettingsError, match="--trigger-ms"):
        PLANS[Size.QUICK].narrowed({"trigger_ms": given})


@pytest.mark.parametrize(
    "flags",
    [
        {"rates": "20,000"},
        {"rates": ""},
        {"partitions": "-4"},
        {"partitions": "9" * 5_000},
        {"ways": "fast"},
        {"events": 5, "parts": "latency"},
    ],
)
def test_an_invalid_flag_is_named(flags):
    with pytest.raises(SettingsError, match=f"--{next(iter(flags))}"):
        PLANS[Size.QUICK].narrowed(flags)


@pytest.mark.parametrize("numbers", [[3, 1, 0, 2], *WRONG])
def test_a_backlog_is_complete_only_with_each_event_once(numbers):
    tally = Tally()
    for part in (numbers[:1], numbers[1:]):
        tally.add([struct.pack("<dQ184x", 0, number) for number in part])
    assert tally.is_exactly(4) == (numbers not in WRONG)


def receiver(*responses):
    """Responds with these send times in turn, and then repeats the last ones."""
    left = iter(responses)
    return SimpleNamespace(all_of=lambda *_: np.array([(sent, 10.0) for sent in next(left, responses[-1])]))


@pytest.mark.parametrize("sent", WRONG)
def test_a_missing_or_repeated_event_fails_a_step(sent):
    with pytest.raises(Error, match="Events missing or repeated: live"):
        ramp.arrivals({"plain": receiver([0, 1, 2, 3]), "live": receiver(sent)}, 4)


def test_a_slow_reader_is_awaited_while_it_makes_progress():
    assert len(ramp.arrivals({"live": receiver([0], [0, 1], [0, 1, 2])}, 3)["live"]) == 3


def step(rate, latency_s, plain_s=0.01, reached=1.0):
    published, sent = Published(events=8, events_per_s=rate * reached, acknowledged_s=0), np.arange(8.0)
    return ramp.step(rate, published, *(np.column_stack((sent, sent + one)) for one in (latency_s, plain_s)), 1.0)


def test_a_step_names_the_first_stage_that_could_not_sustain_its_rate():
    late_end = np.array([0.01] * 6 + [2, 3])
    steps = [step(1, 0.044), step(2, 0.046), step(3, late_end), step(4, 2, plain_s=2), step(5, 0.01, reached=0.5)]
    assert [one["behind"] for one in steps] == [None, None, "reader", "plain", "producer"]


def test_the_iterator_is_compared_with_poll_and_the_rest_with_consume():
    cpu_s = {"plain": 2, "poll": 4, "live": 6, "iterator": 20}
    costs = {way: Cost(cpu_s=one, seconds=1, peak_mb=100, is_complete=True) for way, one in cpu_s.items()}
    found = [(row["cpu_us_per_event"], row["cpu_ratio"]) for row in backlog.figures(costs, 1_000_000)]
    assert found == [(2, 1), (4, 1), (6, 3), (20, 5)]


def test_backlog_trials_alternate_with_new_ids_and_give_medians(monkeypatch):
    deployment, seen, subscribed = Deployment("", None, ["a"], 300), [], []
    deployment.subscribe, deployment.publish = subscribed.append, Mock()
    figures = iter([(1, 100), (9, 150), (2, 100), (3, 900), (8, 100), (1, 120)])

    def trial(_, reading):
        seen.append(reading)
        cpu_s, peak_mb = next(figures)
        return Cost(cpu_s=cpu_s, seconds=1, peak_mb=peak_mb, is_complete=True, start_cpu_s=2)

    monkeypatch.setattr(backlog, "_trial", trial)
    _, row = backlog.measure(deployment, PLANS[Size.FULL].narrowed({"ways": "subscriber", "trials": 3}))
    assert [reading.way for reading in seen] == ["plain", "subscriber"] * 3
    assert len({reading.id for reading in seen}.intersection(subscribed)) == 3
    assert (row["cpu_ratio"], row["process_cpu_ratio"], row["memory_ratio"]) == (1.5, 1.25, 1.5)
    assert row["trials"]["process_cpu_s"] == [11, 5, 3]
    assert deployment.publish.call_args.kwargs["batched"]


def test_every_stage_handles_all_synthetic_advances():
    rows = list(advances.measure(1_000, 5_000))
    assert [row["batch_limit"] for row in rows] == list(advances.LIMITS)
    (table,) = tables({"backlog": [], "latency": [], "advances": rows})
    assert [len(row) for row in table.rows] == [len(table.columns)] * 2


@pytest.mark.long
@pytest.mark.parametrize(("compression", "codec", "batched"), [("lz4", 3, False), ("none", 0, True)])
def test_the_producer_writes_the_described_load(broker, new_topic, compression, codec, batched):
    servers, topics = broker.bootstrap_servers, tuple(new_topic("load", partitions=2) for _ in range(2))
    reading = Reading(way="plain", servers=servers, topics=topics, each=2, domain="")
    with JavaProducer(servers, compression, batched=batched) as producer, Receiver(receive, reading) as plain:
        producer.start(topics, 2, 1_000_000, 400)
        ramp.arrivals({"plain": plain}, producer.finish().events)
    with Worker(read_backlog, replace(reading, backlog=400)) as worker:
        while not isinstance(cost := worker.receive("read", 300), Cost):
            assert cost <= 400
    assert cost.is_complete
    logs = [path for topic in topics for path in broker.data_dir.glob(f"*/{topic}-?/*.log")]
    batches = [list(iter(MemoryRecords(path.read_bytes()).next_batch, None)) for path in logs]
    records = [[record for batch in log for record in batch] for log in batches]
    assert [len(log) for log in records] == [100] * 4
    assert len({record.key for log in records for record in log}) == 400
    assert {len(record.value) for log in records for record in log} == {200}
    assert {batch.compression_type for log in batches for batch in log} == {codec}
    assert (sum(map(len, batches)) < 400) == batched


@pytest.mark.long
def test_a_failed_producer_reports_its_cause(broker):
    with JavaProducer(broker.bootstrap_servers, "unknown") as producer:
        producer.start(["a"], 1, 1, 1)
        with pytest.raises(Error, match=r"compression\.type"):
            producer.finish()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_large_events_are_read_and_exported_in_bounded_memory():
    with deployed(LARGE_PARTITIONS) as deployment, ThreadSequencer(deployment.servers, DOMAIN, deployment.topics):
        rows = measure_large(deployment, PLANS[Size.FULL].narrowed({"parts": "large"}))
    assert [(row["way"], row["peak_mb"] < 350) for row in rows] == [
        (way, True) for way in ("plain", "stamps-subscriber", "subscriber", "export")
    ]


@pytest.mark.spark
@pytest.mark.timeout(1800)
@pytest.mark.long
def test_the_command_measures_both_parts():
    ways = WAYS
    command = [sys.executable, "-m", "totalorder.cli", "bench", "rates", "--smoke", "--json", "--ways", ",".join(ways)]
    data = json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)
    assert {row["way"] for row in data["backlog"]} == {"plain", "poll", *ways}
    assert all(row["events"] == 5_000 and row["peak_mb"] > 0 for row in data["backlog"])
    assert [(row["way"], row["steps"][0]["events"]) for row in data["latency"]] == [(way, 200) for way in ways]
    assert [len(table.rows) for table in tables(data)] == [len(data["backlog"]), len(ways)]
