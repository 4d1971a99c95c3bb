"""Receipts say when the application got each event, in which order, and what became of it. On in-memory Kafka."""

import asyncio
import sqlite3
import threading
from contextlib import closing, contextmanager, suppress
from types import SimpleNamespace

import pytest
from live_delivery.domain import CutSimulation, drain, values
from sim.audits import DuckAuditor, ask_all
from sim.lineage import lineage_of
from sim.receipts import receipts_of
from sim.small_domain import await_ready, take

from totalorder.errors import Fenced, HandlerFailed, PayloadError, StoreUnavailable
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import stamps_partition
from totalorder.sinks.decode import SCHEMAS
from totalorder.sinks.trace.timeline import Delivery
from totalorder.subscriber import Retry, SqlitePositions
from totalorder.subscriber.live.ordering.machine import LiveMachine
from totalorder.subscriber.live.session import LiveSession
from totalorder.subscriber.live.unconfirmed import Unconfirmed
from totalorder.subscriber.payloads import json
from totalorder.testing.kafka import SimCrash

BOUND_S = 30
QUICKLY = Retry(times=3, first_s=0.001)
live_or_stamped = pytest.mark.parametrize("is_live", [True, False], ids=["live", "stamped"])


@pytest.fixture
def sim():
    sim = CutSimulation()
    sim.has_standby = True
    sim.kafka.create("dead", 1)
    sim.kafka.policies["dead"] = "compact"
    return sim


def start(sim, *, is_live=True, kind="subscriber", **settings):
    live = {"live": True, "live_transport": sim.transport()} if is_live else {}
    return getattr(sim, kind)("ab", **live, **settings)


def by_key(event):
    return None if event.key is None else [event.key]


def write(sim, *texts):
    for text in texts:
        sim.write("a", text)


def now_ms(sim):
    return int((1_000 + sim.now) * 1000)


def rows(sim, *fields):
    """Return the value and these fields of each receipt, in the application's order."""
    found = sorted(receipts_of(sim.kafka, "s"), key=lambda one: (one.generation, one.index))
    records = (sim.kafka.records(Partition.of(one.source), one.offset, 1)[0] for one in found)
    return [
        (record.value.decode(), *(getattr(one, field) for field in fields))
        for one, record in zip(found, records, strict=True)
    ]


def violated(sim):
    """Return the names of the audits that the domain's tables violate."""
    tables = lineage_of(
        SimpleNamespace(domain=sim.sequencer.domain, names=sim.sequencer.names, kafka=sim.kafka, seed=1)
    )
    with DuckAuditor({name: tables.rows(name) for name in SCHEMAS}) as auditor:
        return {result.audit.name for result in ask_all(auditor) if result.verdict == "violated"}


def serve(sim, handler, *, is_async, options, **settings):
    """Call `run` with `handler(event, stop)` on a new subscriber that starts with the earliest event."""
    settings["initial"] = "earliest"
    if not is_async:
        with start(sim, **settings) as subscriber:
            subscriber.run(lambda event: handler(event, subscriber.stop), **options)
        return

    async def main():
        async def handle(event):
            handler(event, subscriber.stop)

        async with start(sim, kind="async_subscriber", **settings) as subscriber:
            await subscriber.run(handle, **options)

    asyncio.run(main())


# --- time and order ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("batch", [None, 2])
@pytest.mark.parametrize("is_job_down", [True, False], ids=["before the stamps", "backlog"])
def test_time_is_when_the_application_got_the_event(sim, is_job_down, batch):
    subscriber, got = sim.live(), []
    sim.running = not is_job_down
    write(sim, *"0123456789")
    if not is_job_down:
        await_ready(subscriber, 10)

    while len(got) < 10:
        taken = subscriber.poll(60) if batch is None else subscriber.poll_batch(batch, 60)
        got += [(value, now_ms(sim)) for value in values([taken] if batch is None else taken)]
        subscriber.ack(taken)
        sim.now += 0.003 if len(got) % 4 else 2
    sim.now, sim.running = sim.now + 20, True
    drain(subscriber)
    subscriber.close()
    assert rows(sim, "delivered_ms") == got


def test_late_event_has_its_place_in_the_applications_order(sim):
    with sim.live(max_wait_ms=200) as subscriber, sim.subscriber("ab", id="other") as other:
        sim.running, sim.unavailable = False, {("a", 0)}
        for time_ms, topic in enumerate("bab"):
            sim.write(topic, str(time_ms), time_ms=time_ms)
        drain(subscriber, ack=True)
        sim.unavailable.clear()
        drain(subscriber, ack=True)
        sim.running = True
        assert values(drain(other, ack=True)) == list("012")
    assert rows(sim, "index", "sequence", "out_of_order") == [("0", 1, 1, False), ("2", 2, 3, False), ("1", 3, 2, True)]
    assert violated(sim) == set()


@pytest.mark.parametrize("is_mutant", [False, True])
def test_swap_of_two_live_events_without_confirmation_violates_the_order_audits(sim, is_mutant, monkeypatch):
    subscriber, other, put_aside, take_next = sim.live(), sim.subscriber("ab", id="other"), [], LiveMachine.take

    def swapping(machine):
        if put_aside:
            return put_aside.pop()
        if len(machine) == 3:
            put_aside.append(take_next(machine))
        return take_next(machine)

    if is_mutant:
        count = LiveMachine.__len__
        monkeypatch.setattr(LiveMachine, "take", swapping)
        monkeypatch.setattr(LiveSession, "next_block", lambda *_: None)
        monkeypatch.setattr(LiveMachine, "__len__", lambda machine: count(machine) + len(put_aside))
        monkeypatch.setattr(Unconfirmed, "count_equal", lambda _, events: len(events))
    sim.running = False
    for time_ms, topic in enumerate("abab"):
        sim.write(topic, str(time_ms), time_ms=time_ms)
    got = values(drain(subscriber, ack=True))
    sim.running = True
    drain(other, ack=True)
    subscriber.close()
    other.close()

    assert got == list("0213" if is_mutant else "0123")
    assert [value for (value,) in rows(sim)] == got
    assert violated(sim) >= {"pairwise-order", "common-order", "published"} if is_mutant else not violated(sim)


# --- outcomes ---------------------------------------------------------------------------------------------------------


@live_or_stamped
@pytest.mark.parametrize("is_async", [False, True], ids=["sync", "asyncio"])
@pytest.mark.parametrize("concurrency", [None, 2])
def test_retried_parked_and_filtered_events(sim, is_live, is_async, concurrency):
    write(sim, "0", "1", "2", "3", "0", "4")
    failures = {b"2": [KeyError, TimeoutError], b"3": [ValueError] * 4}

    def handler(event, stop):
        if errors := failures.get(event.value):
            raise errors.pop(0)("private")
        if event.value == b"4":
            stop()

    options = {"retry": QUICKLY, "park": "dead", "concurrency": concurrency}
    serve(sim, handler, is_async=is_async, options=options, is_live=is_live, where="_value > 0")
    assert rows(sim, "outcome", "attempts", "error") == [
        ("0", "filtered", 0, ""),
        ("1", "acknowledged", 1, ""),
        ("2", "acknowledged", 3, "TimeoutError"),
        ("3", "parked", 4, "ValueError"),
        ("0", "filtered", 0, ""),
        ("4", "acknowledged", 1, ""),
    ]


@pytest.mark.parametrize("concurrency", [None, 2])
def test_malformed_event_is_parked_without_a_retry(sim, concurrency):
    write(sim, "{", "1")
    options = {"retry": Retry(first_s=1_000, exclude=PayloadError), "park": "dead", "concurrency": concurrency}
    serve(sim, lambda event, stop: event.payload and stop(), is_async=False, options=options, deserializer=json)
    assert rows(sim, "outcome", "attempts") == [("{", "parked", 1), ("1", "acknowledged", 1)]


@live_or_stamped
def test_each_process_that_fails_on_an_event_reports_that(sim, is_live):
    write(sim, "1", "0", "2")
    for _ in range(2):
        with pytest.raises(HandlerFailed):
            serve(
                sim, lambda event, _: 1 / int(event.value), is_async=False, options={"retry": QUICKLY}, is_live=is_live
            )
    assert rows(sim, "outcome", "attempts", "error", "redelivered") == [
        ("1", "acknowledged", 1, "", False),
        ("0", "failed", 4, "ZeroDivisionError", False),
        ("0", "failed", 4, "ZeroDivisionError", True),
    ]


@live_or_stamped
@pytest.mark.parametrize("unsubscribes", [False, True])
def test_batch_with_a_filter_and_without_its_last_acknowledgement(sim, is_live, unsubscribes):
    with start(sim, is_live=is_live, where="_value > 0") as subscriber:
        write(sim, "0", "1", "0")
        subscriber.ack(subscriber.poll_batch(timeout_s=60))
        write(sim, "2", "0", "3")
        assert values(subscriber.poll_batch(timeout_s=60)) == ["2", "3"]
        if unsubscribes:
            subscriber.unsubscribe(drain=False)
    expected = ["filtered", "acknowledged", "filtered", "unacknowledged", "filtered", "unacknowledged"]
    assert [outcome for _, outcome in rows(sim, "outcome")] == expected


@live_or_stamped
def test_concurrent_receipts_have_the_handlers_start_times(sim, is_live):
    async def main():
        async def handle(event):
            started.append((event.value.decode(), now_ms(sim)))
            sim.now += 3
            if len(started) == 3:
                subscriber.stop()

        async with start(sim, kind="async_subscriber", is_live=is_live) as subscriber:
            write(sim, *"012")
            await subscriber.run(handle, concurrency=2)

    started = []
    asyncio.run(main())
    for (value, time_ms), (own_value, own_ms) in zip(rows(sim, "delivered_ms"), started, strict=True):
        assert value == own_value
        assert 0 <= own_ms - time_ms < 1_000


@live_or_stamped
def test_concurrent_run_that_fails_reports_its_window_up_to_the_last_started_event(sim, is_live):
    overtaken = threading.Event()

    def handler(event, _):
        if event.value == b"fails":
            assert overtaken.wait(BOUND_S)
            raise KeyError
        overtaken.set()

    for value, key in (("fails", b"k"), ("blocked", b"k"), ("ahead", b"other"), ("also blocked", b"k")):
        sim.write("a", value, key=key)
    with pytest.raises(HandlerFailed):
        serve(sim, handler, is_async=False, options={"concurrency": 2, "keys": by_key}, is_live=is_live)
    assert rows(sim, "outcome", "attempts") == [
        ("fails", "failed", 1),
        ("blocked", "unstarted", 0),
        ("ahead", "acknowledged", 1),
    ]


def test_journal_is_empty_once_everything_is_reported(sim):
    write(sim, *map(str, range(300)))

    def handler(event):
        sim.now += 0.002
        if event.sequence not in failed:
            failed.add(event.sequence)
            raise KeyError
        if event.value == b"299":
            subscriber.stop()

    failed = set()
    with start(sim, initial="earliest", where="_value > 20") as subscriber:
        subscriber.run(handler, retry=QUICKLY)
    journal = subscriber._source.journal
    assert (journal._entries, len(journal._taken_ms._numbers)) == ({}, 1)


# --- earlier processes and grants -------------------------------------------------------------------------------------


def test_successor_marks_what_it_infers_and_tags_only_what_the_application_saw_tagged(sim):
    killed = sim.live(nonce="killed")
    sim.running = False
    write(sim, "0", "1")
    drain(killed, ack=True)
    assert killed.poll(2) is None
    write(sim, "2")
    drain(killed)

    with start(sim, nonce="successor") as subscriber:
        write(sim, "3")
        assert [event.tag for event in drain(subscriber, ack=True)] == ["redelivered", None]
        sim.running = True
        drain(subscriber)
    assert rows(sim, "index", "inferred", "outcome") == [
        ("0", 1, True, None),
        ("1", 2, True, None),
        ("2", 3, False, "acknowledged"),
        ("3", 4, False, "acknowledged"),
    ]
    assert rows(sim, "redelivered")[2:] == [("2", True), ("3", False)]
    assert violated(sim) == set()


@live_or_stamped
def test_events_that_a_killed_process_committed_out_of_turn_are_inferred(sim, is_live, tmp_path):
    store, transport, overtaken = SqlitePositions(tmp_path / "shop.db"), sim.transport(), threading.Event()
    killed = sim.subscriber("ab", transport=transport, positions=store)
    for value in "012":
        sim.write("a", value, key=value.encode())

    def handler(event, _):
        if event.value == b"0":
            raise KeyError
        if event.value == b"1":
            killed.stop()
            overtaken.set()

    with suppress(SimCrash):
        killed.run(handler, concurrency=1, keys=by_key, retry=Retry(first_s=1_000, most_s=1_000))
    assert overtaken.is_set()

    with start(sim, is_live=is_live, positions=store) as subscriber:
        subscriber.run(lambda event, _: event.value == b"2" and subscriber.stop())
    assert rows(sim, "inferred", "outcome") == [
        ("0", False, "acknowledged"),
        ("1", True, None),
        ("2", False, "acknowledged"),
    ]


def test_outcome_of_a_transaction_that_a_fenced_process_cannot_see_is_unknown(sim, tmp_path):
    store = SqlitePositions(tmp_path / "shop.db")
    with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, sim.subscriber("ab", positions=store) as old:
        write(sim, "0", "1")
        with connection:
            old.ack(old.poll(60), within=connection)
        assert old.poll(60).value == b"1"
        sim.subscriber("ab", positions=store)
        with pytest.raises(Fenced):
            old.poll(60)
    assert rows(sim, "inferred", "outcome")[:2] == [("0", False, None), ("1", False, "unacknowledged")]


def pending(sim):
    """Return the states that `trace` gives the events, and how many of them `behind` counts."""
    tables = lineage_of(
        SimpleNamespace(domain=sim.sequencer.domain, names=sim.sequencer.names, kafka=sim.kafka, seed=1)
    )
    fields = ("outcome", "attempts", "error", "inferred", "tag")
    is_finished = [
        Delivery(subscriber="s", process="", time_ms=0, **{name: row[name] for name in fields}).is_finished
        for row in tables.rows("deliveries").to_pylist()
    ]
    with DuckAuditor({name: tables.rows(name) for name in SCHEMAS}) as auditor:
        (behind,) = (result for result in ask_all(auditor) if result.audit.name == "behind")
    return is_finished, [row[behind.columns.index("events")] for row in behind.rows]


@live_or_stamped
def test_event_whose_own_transaction_failed_is_not_shown_as_finished(sim, is_live, tmp_path):
    store = SqlitePositions(tmp_path / "shop.db")
    with (
        closing(sqlite3.connect(tmp_path / "shop.db")) as connection,
        start(sim, is_live=is_live, positions=store) as own,
    ):
        write(sim, "0", "1")
        for end in (connection.commit, connection.rollback):
            own.ack(own.poll(60), within=connection)
            end()
    assert pending(sim) == ([True, False], [1])


@pytest.mark.parametrize("concurrency", [None, 1])
def test_event_whose_parking_was_not_committed_is_not_shown_as_parked(sim, concurrency, tmp_path):
    class Failing(SqlitePositions):
        @contextmanager
        def _own_connection(self):
            with super()._own_connection() as connection:
                connection.set_authorizer(lambda _, action, *__: int(action == "COMMIT"))
                yield connection

    with start(sim, positions=Failing(tmp_path / "shop.db")) as subscriber:
        write(sim, "0")
        with pytest.raises(StoreUnavailable):
            subscriber.run(lambda *_: 1 / 0, park="dead", concurrency=concurrency)
    assert rows(sim, "outcome") == [("0", "failed")]


@live_or_stamped
def test_events_before_the_grant_have_records_that_earlier_releases_skip(sim, is_live):
    write(sim, "0", "1")
    sim.stamped_values()
    with start(sim, is_live=is_live, initial="earliest", save_interval_s=1_000) as subscriber:
        write(sim, "2")
        take(subscriber, 3)
    assert rows(sim, "before_grant") == [("0", True), ("1", True), ("2", False)]
    records = sim.kafka.ever(Partition("d.receipts", stamps_partition("s", 2)))
    assert [dict(record.headers)["version"] for record in records] == [b"4", b"3"]
    assert violated(sim) == set()


def test_position_record_carries_receipts_from_before_the_grant(sim):
    write(sim, *map(str, range(30)))
    sim.stamped_values()
    killed = sim.subscriber("ab", initial="earliest")
    await_ready(killed, 30)
    take(killed, 2)
    assert rows(sim) == []
    sim.subscriber("ab")
    assert rows(sim, "before_grant", "outcome") == [("0", True, "acknowledged"), ("1", True, "acknowledged")]
