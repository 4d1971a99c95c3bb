"""`run` with `concurrency`, without a position store."""

import asyncio
import os
import signal
import threading
from collections import Counter

import pytest
from harness.concurrent_runs import SOURCES, System, number
from harness.logs import by_us
from sim.receipts import receipts_of
from waiting import async_wait_until

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.handlers import feeder

everywhere = pytest.mark.parametrize(
    ("source", "is_async"), [*((source, False) for source in SOURCES), ("stamped", True), ("live federation", True)]
)


@pytest.fixture(params=[False, True], ids=["threads", "tasks"])
def system(request, monkeypatch):
    return System(monkeypatch, is_async=request.param)


async def nothing(event):
    pass


def numbers(events):
    return list(map(number, events))


@everywhere
def test_only_events_that_share_a_key_wait_for_each_other(monkeypatch, source, is_async):
    system, done = System(monkeypatch, source, is_async=is_async).start(8), []
    keys = [["x", "y"], ["z"], ["y", "w"], ["z"], ["w"], [], None, ["z"]]

    async def handle(event):
        if number(event) == 0:
            await system.until(lambda: len(done) == 3)
        done.append(number(event))

    system.run(handle, keys=lambda event: keys[number(event)])
    assert (sorted(done[:3]), done[3:]) == ([1, 3, 5], [0, 2, 4, 6, 7])
    assert done.index(1) < done.index(3)
    assert system.rest() == []


def test_record_keys_serve_as_keys_and_an_event_without_one_runs_alone(system):
    system.start(0)
    for key in (b"x", b"x", b"y", None, b"z"):
        system.publish(1, key)
    done = []

    async def handle(event):
        await system.until(lambda: done or number(event))
        done.append(number(event))

    system.run(handle, keys=lambda event: None if event.key is None else [event.key])
    assert done == [2, 0, 1, 3, 4]


def test_exactly_so_many_handlers_run_at_once(system):
    system.start(20)
    started, seen = [], []

    async def handle(event):
        started.append(event)
        await system.until(lambda: len(started) >= 7)
        seen.append(system.owned._window_metrics()["running"])

    system.run(handle, concurrency=7)
    assert max(seen) == 7
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("totalorder-handler-")]


@everywhere
@pytest.mark.parametrize("ending", ["stop", "error"])
def test_running_handlers_finish_and_the_position_is_the_finished_prefix(monkeypatch, source, is_async, ending):
    system, started, done = System(monkeypatch, source, is_async=is_async).start(6), [], []

    async def handle(event):
        started.append(at := number(event))
        if at == 1:
            await system.until(lambda: 0 in done and 3 in started)
            if ending == "error":
                raise ValueError("no such customer")
            system.subscriber.stop()
        elif at == 3:
            await system.until(lambda: system.owned._window_metrics()["running"] == 1)
        done.append(at)

    def run():
        system.run(handle, drain=False, keys=lambda event: ["abbcbc"[number(event)]])

    if ending == "error":
        with pytest.raises(to.HandlerFailed, match="no such customer"):
            run()
    else:
        run()
    first = 1 if ending == "error" else 2
    assert (sorted(started), sorted(done)) == ([0, 1, 3], [*range(first), 3])
    if system.sim is not None:
        outcomes = ["acknowledged", "failed" if ending == "error" else "acknowledged", "unstarted", "acknowledged"]
        assert [receipt.outcome for receipt in receipts_of(system.sim.kafka, "s")] == outcomes
    rest = system.rest()
    assert numbers(rest) == list(range(first, 6))
    assert rest[3 - first].tag == "redelivered"


@pytest.mark.parametrize("source", ["stamped", "live"])
def test_a_replaced_process_starts_no_handler_and_the_audits_hold(monkeypatch, source):
    system, started = System(monkeypatch, source).start(6), []

    def take_over():  # in the polling thread, because the simulation is not thread-safe
        system.owned._source.on_tick.clear()
        with system.open() as successor:
            successor.stop(drain=True)
            successor.run(taken.append)

    async def handle(event):
        started.append(number(event))
        if number(event) == 1:
            await system.until(lambda: 3 in started)
            system.owned._source.on_tick.append(take_over)
            await system.until(lambda: system.owned._guard.failure)

    taken = []
    with pytest.raises(to.Fenced):
        system.run(handle, drain=False, keys=lambda event: ["abbcbb"[number(event)]])
    assert sorted(started) == [0, 1, 3]
    assert numbers(taken)[-5:] == [1, 2, 3, 4, 5]
    system.check_audits()


@pytest.mark.parametrize(("source", "is_async"), [("stamped", True), ("live", False), ("federation", False)])
def test_a_retried_event_frees_its_worker_and_is_parked_in_the_end(monkeypatch, source, is_async):
    system, calls = System(monkeypatch, source, is_async=is_async).start(4), []

    async def handle(event):
        calls.append(number(event))
        if number(event) == 0:
            raise ValueError("no such customer")

    keys, retry = lambda event: [number(event) % 3], to.Retry(times=2, first_s=5)
    system.run(handle, concurrency=1, keys=keys, retry=retry, park="parked")
    assert (calls[-2:], Counter(calls), system.parked) == ([0, 3], {0: 3, 1: 1, 2: 1, 3: 1}, 1)
    assert system.rest() == []


@pytest.mark.parametrize(("limit", "value"), [("WINDOW_EVENTS", 5), ("WINDOW_BYTES", 5)])
def test_a_full_window_takes_no_events_and_names_the_oldest(system, monkeypatch, caplog, limit, value):
    monkeypatch.setattr(feeder, limit, value)
    monkeypatch.setattr(feeder, "_MAX_BATCH", 1)
    monkeypatch.setattr(feeder, "_BLOCKED_S", 0.05)
    system.start(9)
    done, seen = [], []

    async def handle(event):
        if number(event) == 0:
            await system.until(lambda: len(done) == 4 and system.owned._window_metrics()["blocked_by"])
            seen.append(system.owned._window_metrics())
        done.append(number(event))

    system.run(handle)
    assert (seen[0]["window"], seen[0]["blocked_by"][:12], done.index(0), len(done)) == (5, "a#1 (a[0]@0,", 4, 9)
    (warning,) = [line for line in by_us(caplog) if "window is full" in line]
    assert "a#1 (a[0]@0" in warning


def test_the_lease_is_renewed_while_a_handler_runs(system):
    system.start(1)

    async def handle(event):
        began = system.sim.now
        await system.until(lambda: system.sim.now > began + 25)
        system.subscriber.stop()

    system.run(handle, {"lease_s": 10}, drain=False)
    assert system.rest() == []


def test_acknowledgements_are_not_written_one_by_one(system):
    def written():
        return sum(len(system.sim.kafka.ever(Partition("d.positions", at))) for at in range(count))

    count = system.start(300).sim.kafka.topics["d.positions"]
    before = written()
    system.run(nothing)
    assert written() - before < 100


def test_a_change_of_topics_and_its_callback_run_alone(system):
    system.start(4)
    with system.open() as subscriber:
        subscriber.subscribe(["a", "b", "c"])
    system.publish(2)
    log = []

    async def handle(event):
        if number(event) == 0:
            await system.until(lambda: len(log) == 3 and system.owned._source.news)
        log.append(number(event))

    system.run(handle, {"topics": ["a", "b", "c"], "on_change": lambda _: log.append("change")})
    assert (sorted(log[:3]), log[3:5], sorted(log[5:])) == ([1, 2, 3], [0, "change"], [4, 5])


def lose_the_second_event(system):
    system.start(4).sim.kafka.trim(Partition("b", 0), 1)


def test_a_loss_notice_runs_alone(system):
    lose_the_second_event(system)
    log = []

    async def handle(event):
        if event.sequence == 1:
            await system.until(lambda: system.owned._window_metrics()["window"] == 4)
        log.append("lost" if isinstance(event, to.Lost) else number(event))

    system.run(handle, {"on_lost": "skip"})
    assert (log[:2], sorted(log[2:])) == ([0, "lost"], [2, 3])


def test_the_events_before_a_fatal_loss_are_finished_first(system):
    lose_the_second_event(system)

    async def handle(event):
        began = system.sim.now
        await system.until(lambda: system.sim.now > began + 0.01)

    with pytest.raises(to.EventsLost):
        system.run(handle)
    assert isinstance(system.rest(on_lost="skip")[0], to.Lost)


def test_filtered_events_are_acknowledged_only_after_earlier_ones(system):
    system.start(6)

    async def handle(event):
        if number(event) == 2:
            raise ValueError("no such customer")

    with pytest.raises(to.HandlerFailed):
        system.run(handle, {"where": "_topic = 'a'"})
    assert numbers(system.rest())[-4:] == [2, 3, 4, 5]


def test_a_signal_lets_the_running_handlers_finish(system, caplog):
    system.start(3)

    async def handle(event):
        os.kill(os.getpid(), signal.SIGTERM)
        await system.until(lambda: any("SIGTERM" in line for line in by_us(caplog)))

    system.run(handle, drain=False, keys=lambda event: None)
    assert any("SIGTERM: run() will return after the running handlers (1)" in line for line in by_us(caplog))
    assert numbers(system.rest()) == [1, 2]


def test_cancelling_run_cancels_its_handlers_and_keeps_their_events(monkeypatch):
    system, started = System(monkeypatch).start(4), []

    async def handle(event):
        started.append(event)
        if number(event) == 1:
            await asyncio.Event().wait()

    async def main():
        async with system.open(to.AsyncSubscriber) as subscriber:
            running = asyncio.create_task(subscriber.run(handle, concurrency=4, keys=lambda event: []))
            await async_wait_until(lambda: len(started) == 4, "all handlers have started")
            with pytest.raises(to.Error, match="Concurrent polls"):
                await subscriber.poll()
            assert (await subscriber.metrics()).running == 1
            running.cancel()
            with pytest.raises(asyncio.CancelledError):
                await running
            assert len(asyncio.all_tasks()) == 1
            with pytest.raises(to.HandlerFailed, match="without acknowledging b#1"):
                await subscriber.poll()

    asyncio.run(main())
    assert numbers(system.rest()) == [1, 2, 3]


# --- bad input --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"concurrency": 0}, "concurrency = 0 must be at least 1"),
        ({"concurrency": "4"}, "concurrency"),
        ({"concurrency": True}, "concurrency"),
        ({"concurrency": 10_001}, "at most 10000"),
        ({"concurrency": None}, "keys= needs concurrency="),
        ({"keys": ["account"]}, "not a plain function"),
        ({"keys": nothing}, "not a plain function"),
    ],
)
def test_invalid_arguments_are_refused(system, options, message):
    with pytest.raises(to.SettingsError, match=message):
        system.start(1).run(nothing, **options)
    assert numbers(system.rest()) == [0]


@pytest.mark.parametrize(
    ("keys", "message"),
    [("alice", "'alice' is not a collection"), (b"x", "not a collection"), (7, "not a collection"), ([[1]], "hashed")],
)
def test_invalid_keys_end_run_at_their_event(system, keys, message):
    with pytest.raises(to.SettingsError, match=f"Invalid keys for a#2 .*{message}"):
        system.start(4).run(nothing, keys=lambda event: keys if number(event) == 2 else [], park="parked")
    assert (numbers(system.rest()), system.parked) == ([2, 3], 0)


def test_an_event_whose_keys_cannot_be_read_runs_alone_and_can_be_parked(system, caplog):
    system.start(4)
    done = []

    async def handle(event):
        if event.sequence == 1:
            await system.until(lambda: system.owned._window_metrics()["window"] == 4)
        done.append(number(event))
        event.payload  # noqa: B018

    settings = {"deserializer": lambda event: 1 / (number(event) - 1)}
    system.run(handle, settings, keys=lambda event: (key for key in [0] if event.payload > 9), park="parked")
    assert (done[:2], sorted(done[2:]), system.parked) == ([0, 1], [2, 3], 1)
    assert any("keys failed on b#1" in line and "ZeroDivisionError" in line for line in by_us(caplog))


def test_a_subscriber_refuses_a_coroutine_function(monkeypatch):
    system = System(monkeypatch).start(2)
    with system.open() as subscriber, pytest.raises(to.Error, match="Use AsyncSubscriber"):
        subscriber.run(nothing, concurrency=2, park="parked")
    assert (numbers(system.rest()), system.parked) == ([0, 1], 0)


@pytest.mark.parametrize("call", ["ack", "poll", "unsubscribe"])
def test_a_handler_cannot_skip_events_by_calling_the_subscriber(system, call):
    arguments = {"ack": lambda event: {"event": event}, "poll": lambda _: {}, "unsubscribe": lambda _: {"drain": False}}

    async def handle(event):
        result = getattr(system.subscriber, call)(**arguments[call](event))
        if system.is_async:
            await result

    with pytest.raises(to.HandlerFailed, match=r"(?i)concurrent"):
        system.start(3).run(handle)
    assert numbers(system.rest()) == [0, 1, 2]
