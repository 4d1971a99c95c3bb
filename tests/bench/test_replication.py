"""`bench replication`: the checker, the paper's queues, Table 1, and the relay's protocol in the same experiment."""

import json
from dataclasses import replace

import pytest

from totalorder.bench.harness.outcome import Request, Size
from totalorder.bench.replication import command, experiments, product, published
from totalorder.bench.replication.metrics import Delivery, Trace, evaluate, ordering_degree
from totalorder.bench.replication.protocols import PROTOCOLS, simulate
from totalorder.bench.replication.queues import ReorderBuffer, Tagged, WaitReadyQueue
from totalorder.bench.replication.workload import (
    FailoverScenario,
    FailoverWorkload,
    Publication,
    Subscription,
    generate,
)

P = [Publication(number, 0, value) for number, value in enumerate((5, 15, 5, 15))]
GENERAL, SPECIFIC = Subscription(0, 0, 1, "B0"), Subscription(1, 0, 10, "B0")


def judged(order, *, exempt=()):
    workload = FailoverWorkload(
        scenario=FailoverScenario(pending=3),
        advertisements=[],
        subscriptions=[GENERAL, SPECIFIC],
        publications=P,
        connect_ms={},
    )
    trace = Trace(contacted_ms={"B0": 4.0}, exempt={P[number] for number in exempt})
    trace.deliveries["B0"] = [Delivery(10.0 * (1 + at), P[number], True) for at, number in enumerate(order)]
    return evaluate(workload, trace)


@pytest.fixture(scope="module")
def table():
    return experiments.table_1(4)


@pytest.mark.parametrize(
    ("order", "exempt", "complete", "ordered"),
    [
        ([0, 1, 2, 3], (), True, True),
        ([1, 0, 2, 3], (), True, False),
        ([0, 1, 2], (), False, True),
        ([1, 2, 3], (), False, True),
        ([1, 2, 3], (0,), True, True),
        ([0, 1, 1, 2, 3], (), False, True),
    ],
)
def test_the_checker_finds_losses_repeats_and_swaps(order, exempt, complete, ordered):
    metrics = judged(order, exempt=exempt)
    assert (metrics.complete, metrics.ordered) == (complete, ordered)


def test_the_metrics_follow_the_papers_definitions():
    metrics = judged([0, 1, 2, 3])
    assert metrics.resumption_ms == ((10 - 4) + (20 - 4)) / 2
    assert metrics.last_pending_ms == ((30 - 10) + (20 - 20)) / 2
    assert judged([0, 1, 2]).dropped == pytest.approx(2 / 6)
    assert ordering_degree([1, 2, 3, 4]) == 1
    assert ordering_degree([4, 3, 2, 1]) == (1 + 3 + 3 + 1) / 16


def test_the_wait_ready_queue_releases_each_publication_once_when_a_subscription_arrives():
    queue = WaitReadyQueue()
    for publication in P:
        queue.index(Tagged(publication, [each for each in (GENERAL, SPECIFIC) if publication.value > each.above]))
    assert queue.take() is None
    queue.make_ready(SPECIFIC)
    queue.control.append("control")
    assert queue.take() == "control"
    assert queue.take().publication == P[1]
    queue.make_ready(GENERAL)
    assert [each.publication for each in iter(queue.take, None)] == [P[3], P[0], P[2]]
    assert len(queue) == 0


def test_the_reorder_buffer_waits_for_every_path_or_its_idle_signal():
    buffer = ReorderBuffer(["F", "R"])
    assert [*buffer.add("R", P[1]), *buffer.add("R", P[3])] == []
    assert list(buffer.add("F", P[0])) == [P[0]]
    assert list(buffer.add("F", P[2])) == [P[1], P[2]]
    assert list(buffer.add("F", None)) == [P[3]]


@pytest.mark.slow
def test_eight_rows_of_table_1_hold_and_the_ninth_is_not_ordered(table):
    found = {name: (all(r.complete for r in runs), all(r.ordered for r in runs)) for name, runs in table.items()}
    assert found == {**published.TABLE_1, "Increm-MS-RO": (True, False), "totalorder": (True, True)}
    assert command.broken(table) == []


def test_a_violated_guarantee_fails_the_command(table):
    spoiled = {**table, "totalorder": [replace(table["totalorder"][0], ordered=False)]}
    assert command.broken(spoiled) == ["totalorder was not ordered in every run"]


@pytest.mark.parametrize("protocol", PROTOCOLS, ids=str)
def test_a_broker_receives_only_what_its_subscribers_match_and_nothing_twice(protocol):
    workload = generate(FailoverScenario(subscriptions=8, neighbours=4, publishers=2, popular=False), 1)
    trace = simulate(protocol, workload)
    assert any(trace.deliveries.values())
    for home, deliveries in trace.deliveries.items():
        received = [each.publication for each in deliveries]
        own = [each for each in workload.subscriptions if each.home == home]
        assert len(set(received)) == len(received)
        assert all(any(p.attribute == s.attribute and p.value > s.above for s in own) for p in received)


@pytest.mark.parametrize("pending", [10, 1_000])
def test_the_relays_replica_delivers_everything_even_after_the_neighbours_timed_out(pending):
    workload = generate(FailoverScenario(subscriptions=20, neighbours=2, pending=pending), 0)
    trace = product.simulate(workload)
    for home in ("B0", "B1"):
        assert [each.publication for each in trace.deliveries[home]] == workload.publications
        assert all(each.via_replica and each.time_ms > 0 for each in trace.deliveries[home])


@pytest.mark.long
def test_the_command_writes_its_data_and_plots(tmp_path):
    outcome = command.run(Request(size=Size.SMOKE, out=tmp_path))
    data, *plots = outcome.write()
    assert len(json.loads(data.read_text())["table_1"]) == len(outcome.tables[0].rows) == 10
    assert [path.read_bytes()[:4] for path in plots] == [b"\x89PNG"] * 2
    assert not outcome.broken
    json.dumps(outcome.data, allow_nan=False)


def test_indexing_the_pending_publications_delays_only_the_incremental_replica():
    def replication_ms(name, pending):
        return experiments.run(name, [generate(FailoverScenario(subscriptions=200, pending=pending), 0)])[
            0
        ].replication_ms

    assert replication_ms("Increm-Failover", 1_000) > 2 * replication_ms("Increm-Failover", 100)
    assert replication_ms("Synch-Failover", 1_000) == pytest.approx(replication_ms("Synch-Failover", 100), rel=0.25)
