"""AsyncSubscriber: cancellation, concurrent calls, and the lifetime of its thread."""

import asyncio
import inspect
import os
import random
import signal
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from sim.small_domain import Simulation, await_ready
from waiting import wait_until

from totalorder.errors import Error, Fenced, SequencerUnavailable, SettingsError, SubscriptionEnded
from totalorder.subscriber import AsyncSubscriber, Event, EventBatch, Granted, Subscriber
from totalorder.subscriber.api.worker_thread import WorkerThread
from totalorder.subscriber.delivery.ack_tracker import AckTracker

BOUND_S = 60


def run(main: Callable[[], Awaitable[object]]) -> None:
    async def bounded() -> None:
        await asyncio.wait_for(main(), BOUND_S)

    asyncio.run(bounded())


def published(sim: Simulation, count: int) -> None:
    for at in range(count):
        sim.publish("abc"[at % 3])


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "totalorder-s"]


@pytest.fixture(autouse=True)
def no_thread_is_left() -> Iterator[None]:
    yield
    wait_until(lambda: not threads(), "the subscriber's thread ends")


class Gate:
    """Blocks the worker thread at its next Kafka poll."""

    def __init__(self, sim: Simulation) -> None:
        self.transport = sim.transport()
        self._tick = sim.tick
        self._reached, self._open = threading.Event(), threading.Event()

    def _hold(self, timeout_s: float) -> None:
        self._reached.set()
        assert self._open.wait(BOUND_S)
        self._tick(timeout_s)

    @contextmanager
    def shut(self) -> Iterator[None]:
        self._reached.clear()
        self._open.clear()
        self.transport.on_poll = self._hold
        try:
            yield
        finally:
            self._open.set()
            self.transport.on_poll = self._tick

    async def reached(self) -> None:
        assert await asyncio.to_thread(self._reached.wait, BOUND_S)


async def everything(subscriber: AsyncSubscriber[Event]) -> list[Event]:
    found: list[Event] = []
    while (event := await subscriber.poll(20)) is not None:
        found.append(event)
        await subscriber.ack(event)
    return found


async def leave_some(subscriber: AsyncSubscriber[Event]) -> None:
    """Cancel polls until one of them has fetched events."""
    while not (await subscriber.metrics()).delivered:
        cut_off = asyncio.ensure_future(subscriber.poll_batch(4, 20))
        await asyncio.sleep(0)
        cut_off.cancel()
        await asyncio.wait([cut_off])
        assert cut_off.cancelled()


def test_takes_the_arguments_of_a_subscriber() -> None:
    """help() and editors must show the arguments too."""
    assert inspect.signature(AsyncSubscriber) == inspect.signature(Subscriber)
    with pytest.raises(TypeError, match="nonsense"):
        AsyncSubscriber(["a"], id="s", domain="d", nonsense=1)  # type: ignore[call-arg]


def test_events_are_delivered_in_order_and_acknowledged() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 30)
            events: list[Event] = []
            async for event in subscriber:
                events.append(event)
                await subscriber.ack(event)
                if len(events) == 30:
                    subscriber.stop()
            assert [event.value for event in events] == [f"{'abc'[at % 3]}{at + 1}".encode() for at in range(30)]
            assert (subscriber.position.g, subscriber.topics) == (events[-1].g, ("a", "b", "c"))
            assert (subscriber.granted_g, subscriber.finished, subscriber.stopped) == (1, False, True)
            assert (await subscriber.metrics()).delivered == 30
            await subscriber.save()
        async with sim.async_subscriber("abc") as subscriber:
            assert await everything(subscriber) == []

    run(main)


def test_no_request_is_sent_before_start() -> None:
    sim = Simulation()

    async def main() -> None:
        gate = Gate(sim)
        subscriber = sim.async_subscriber("abc", transport=gate.transport)
        assert not threads()
        for call in (subscriber.poll, subscriber.poll_batch, subscriber.save, subscriber.metrics):
            with pytest.raises(Error, match=r"not started.*async with"):
                await call()
        await subscriber.close()
        with gate.shut():  # starting must not block the loop
            starting = asyncio.ensure_future(subscriber.start())
            await gate.reached()
            assert not starting.done()
        assert await starting is subscriber
        with pytest.raises(Error, match="already started"):
            await subscriber.start()
        await subscriber.close()
        await subscriber.close()
        for call in (subscriber.poll, subscriber.poll_batch, subscriber.save, subscriber.metrics):
            with pytest.raises(SubscriptionEnded, match="closed"):
                await call()
        assert [event async for event in subscriber] == []

    run(main)


@pytest.mark.parametrize("wanted", ["poll", "poll_batch", "anext"])
def test_next_poll_returns_the_events_of_a_cancelled_one(wanted: str) -> None:
    sim = Simulation()

    async def main() -> None:
        gate = Gate(sim)
        async with sim.async_subscriber("abc", transport=gate.transport) as subscriber:
            published(sim, 12)
            with gate.shut():
                cut_off = asyncio.ensure_future(subscriber.poll_batch(5, 1))
                await gate.reached()
                cut_off.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await cut_off
            events: list[Event] = []
            if wanted == "poll":
                events = await everything(subscriber)
            elif wanted == "poll_batch":
                while batch := await subscriber.poll_batch(3, 20):
                    assert len(batch) <= 3
                    events += batch
            else:
                async for event in subscriber:
                    events.append(event)
                    if len(events) == 12:
                        break
            assert [event.value for event in events] == [f"{'abc'[at % 3]}{at + 1}".encode() for at in range(12)]

    run(main)


@pytest.mark.slow
def test_cancellation_at_any_point_loses_and_repeats_nothing() -> None:
    """Cancel at every loop iteration, including those between the call's end and the waiter's wake-up."""
    rng, cut_off = random.Random(3), 0

    async def life() -> None:
        nonlocal cut_off
        sim = Simulation()
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 40)
            events: list[Event] = []
            while len(events) < 40:
                most = rng.randint(1, 6)
                call: asyncio.Future[Any] = asyncio.ensure_future(
                    subscriber.poll(20) if most == 1 else subscriber.poll_batch(most, 20)
                )
                for _ in range(rng.randint(0, 4)):
                    await asyncio.sleep(0)
                if rng.random() < 0.3:
                    await asyncio.to_thread(lambda: None)  # give the thread a chance to finish its work
                call.cancel()
                try:
                    found = await call
                except asyncio.CancelledError:
                    cut_off += 1
                else:
                    events += found if isinstance(found, EventBatch) else [found]
                if rng.random() < 0.2:
                    event = await subscriber.poll(20)
                    events += [event] if event is not None else []
            assert [event.sequence for event in events] == list(range(1, 41))
            assert [event.value for event in events] == [f"{'abc'[at % 3]}{at + 1}".encode() for at in range(40)]

    async def main() -> None:
        for _ in range(20):
            await life()

    run(main)
    assert cut_off > 20


def test_one_task_takes_events_and_another_one_acknowledges() -> None:
    """The acknowledgement runs while the first task waits for events that never come."""
    sim = Simulation()

    async def main() -> None:
        gate = Gate(sim)
        async with sim.async_subscriber("abc", transport=gate.transport) as subscriber:
            published(sim, 1)
            batch = await subscriber.poll_batch(3, 20)
            with gate.shut():
                waiting = asyncio.ensure_future(subscriber.poll(1e9))
                await gate.reached()
                with pytest.raises(Error, match="two tasks are waiting for events"):
                    await subscriber.poll(0)
                acknowledging = asyncio.ensure_future(subscriber.ack(batch))
            await acknowledging
            assert subscriber.position.g == batch.g[-1]
            assert not waiting.done()
            subscriber.stop()
            assert await waiting is None

    run(main)


def test_pause_keeps_the_events_of_a_cancelled_poll() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            await leave_some(subscriber)
            subscriber.pause()
            assert await subscriber.poll(1) is None
            assert await subscriber.poll(1) is None
            subscriber.resume()
            assert len(await everything(subscriber)) == 4

    run(main)


@pytest.mark.parametrize("drain", [True, False])
def test_the_end_of_the_subscription_ends_the_iteration(drain: bool) -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 5)
            first = await subscriber.poll(20)
            assert first is not None
            await subscriber.unsubscribe(drain=drain)
            rest = [event async for event in subscriber]
            assert len(rest) == (4 if drain else 0)
            assert subscriber.finished

    run(main)


@pytest.mark.parametrize("held", [True, False])
def test_unsubscribe_without_drain_discards_kept_events(held: bool) -> None:
    """The leftover events may be in the AsyncSubscriber or still in the thread."""
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            await leave_some(subscriber)
            if held:
                subscriber.pause()
                assert await subscriber.poll(1) is None
                subscriber.resume()
            await subscriber.unsubscribe(drain=False)
            assert not await subscriber.poll_batch(4, 20)
            assert subscriber.finished

    run(main)


def test_kept_events_go_to_the_next_process_after_close() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            await leave_some(subscriber)
        with pytest.raises(SubscriptionEnded, match="closed"):
            await subscriber.poll_batch(4)
        async with sim.async_subscriber("abc") as again:
            assert len(await everything(again)) == 4

    run(main)


def test_kept_events_are_not_delivered_after_fencing() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            await leave_some(subscriber)
            async with sim.async_subscriber("abc"):
                with pytest.raises(Fenced):
                    await subscriber.subscribe(["a"])
                with pytest.raises(Fenced):
                    await subscriber.poll_batch(4)

    run(main)


def test_events_that_arrive_during_close_are_not_delivered() -> None:
    """Such an event could not be acknowledged and would be handled twice."""
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            assert await subscriber.poll_batch(1, 20)
            taken, _ = await asyncio.gather(subscriber.poll_batch(4, 20), subscriber.close())
            assert not taken

    run(main)


def test_callback_error_during_a_cancelled_poll_is_raised_by_the_next_one() -> None:
    sim = Simulation()

    def fail(_: Granted) -> None:
        raise LookupError("of the callback")

    async def main() -> None:
        async with sim.async_subscriber("abc", on_granted=fail) as subscriber:
            cut_off = asyncio.ensure_future(subscriber.poll_batch())
            await asyncio.sleep(0)
            assert subscriber._slice is not None
            subscriber._slice.add_done_callback(lambda _: cut_off.cancel())
            await asyncio.wait([cut_off])
            assert cut_off.cancelled()
            with pytest.raises(LookupError, match="of the callback"):
                await subscriber.poll_batch()
            assert not await subscriber.poll_batch()

    run(main)


def test_a_change_of_topics() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("a") as subscriber:
            await subscriber.subscribe(["b"])
            sim.publish("a")
            sim.publish("b")
            assert [event.topic for event in await everything(subscriber)] == ["b"]

    run(main)


def test_errors_are_those_of_a_subscriber() -> None:
    sim = Simulation()

    async def main() -> None:
        with pytest.raises(SettingsError, match="start = 'tomorrow' is unknown"):
            await sim.async_subscriber("abc", start="tomorrow").start()
        async with sim.async_subscriber("abc") as subscriber:
            with pytest.raises(Error, match="needs an event or batch"):
                await subscriber.ack("event")  # type: ignore[arg-type]
            with pytest.raises(SettingsError, match="timeout_s = 'soon'"):
                await subscriber.poll("soon")  # type: ignore[arg-type]
            with pytest.raises(SettingsError, match="max_events = 0"):
                await subscriber.poll_batch(0)
            async with sim.async_subscriber("abc"):
                published(sim, 3)
                for _ in range(2):
                    with pytest.raises(Fenced, match="took over"):
                        await everything(subscriber)
        sim.running = False
        with pytest.raises(SequencerUnavailable):
            async with sim.async_subscriber("abc", start_timeout_s=1):
                pass

    run(main)


def test_cancelled_task_closes_its_subscriber() -> None:
    sim = Simulation()

    async def main() -> None:
        async def service() -> None:
            async with sim.async_subscriber("abc", transport=transport) as subscriber:
                published(sim, 1)
                async for event in subscriber:
                    await subscriber.ack(event)
                    started.set()

        transport, started = sim.transport(), asyncio.Event()
        task = asyncio.ensure_future(service())
        await started.wait()
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        assert transport.closed

    run(main)


def test_cancelled_start_releases_the_id() -> None:
    sim = Simulation()

    async def main() -> None:
        gate = Gate(sim)
        with gate.shut():
            starting = asyncio.ensure_future(sim.async_subscriber("abc", transport=gate.transport).start())
            await gate.reached()
            starting.cancel()
            with pytest.raises(asyncio.CancelledError):
                await starting
            assert not gate.transport.closed
        await asyncio.to_thread(wait_until, lambda: gate.transport.closed, "it is closed")

    run(main)


_WAITS = """
import asyncio, sys, threading
from sim.small_domain import Simulation

async def main():
    sim, polled = Simulation(), threading.Event()
    transport = sim.transport()
    subscriber = await sim.async_subscriber("abc", transport=transport).start()

    def poll(timeout_s):
        polled.set()
        sim.tick(timeout_s)

    transport.on_poll = poll
    waits = asyncio.ensure_future(subscriber.poll(1e9))
    while not polled.is_set():
        await asyncio.sleep(0.01)
    print("waits", flush=True)
    if sys.argv[1] == "interrupted":
        await waits

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("how", ["interrupted", "abandoned"])
def test_process_exits_while_its_subscriber_waits(how: str) -> None:
    """It ends by Ctrl-C, or because the loop ends without closing the subscriber."""
    command = [sys.executable, "-c", _WAITS, how]
    own = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}  # PYTHONSAFEPATH omits the script's folder
    with subprocess.Popen(command, env=own, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            assert process.stdout.readline() == b"waits\n"  # imports are slow on a busy machine
            if how == "interrupted":
                process.send_signal(signal.SIGINT)
            _, complaints = process.communicate(timeout=BOUND_S)
        finally:
            process.kill()
    assert (process.returncode != 0) == (how == "interrupted")
    assert b"KeyboardInterrupt" in complaints if how == "interrupted" else not complaints


def test_closed_event_loop_causes_no_error_in_the_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    calls: list[object] = []
    monkeypatch.setattr(threading, "excepthook", calls.append)
    owner, go_on = WorkerThread("totalorder-s"), threading.Event()

    async def main() -> None:
        owner.submit(lambda: go_on.wait(BOUND_S))

    asyncio.run(main())
    go_on.set()
    owner.finish()
    wait_until(lambda: not threads(), "the thread ends")
    assert calls == []


@pytest.mark.parametrize("raised", [StopIteration(), asyncio.CancelledError(), ValueError()])
def test_polling_continues_after_any_callback_error(raised: BaseException) -> None:
    sim = Simulation()

    def callback(_: object) -> None:
        raise raised

    async def main() -> None:
        async with sim.async_subscriber("a", on_granted=callback) as subscriber:
            published(sim, 1)
            with pytest.raises((RuntimeError, asyncio.CancelledError, ValueError)):
                await asyncio.wait_for(subscriber.poll(30), 20)
            event = await asyncio.wait_for(subscriber.poll(30), 20)
            assert event is not None

    asyncio.run(main())


def test_callbacks_run_in_the_worker_thread_and_can_schedule_work_in_the_loop() -> None:
    sim, calls = Simulation(), list[Any]()

    async def main() -> None:
        loop = asyncio.get_running_loop()
        granted = loop.create_future()

        def callback(news: Granted) -> None:
            calls.append(threading.current_thread().name)
            loop.call_soon_threadsafe(granted.set_result, news)

        async with sim.async_subscriber("a", on_granted=callback) as subscriber:
            published(sim, 1)
            assert await asyncio.wait_for(subscriber.poll(30), 20) is not None
            assert (await granted).topics == ("a",)

    asyncio.run(main())
    assert calls == ["totalorder-s"]


def test_another_event_loop_is_refused_and_loses_no_events() -> None:
    """A call in progress on a loop that has ended would be lost to the next call."""
    sim = Simulation()
    subscriber = sim.async_subscriber("a")

    async def begin() -> None:
        await subscriber.start()
        published(sim, 3)
        waits = asyncio.create_task(subscriber.poll(30))
        await asyncio.sleep(0)
        waits.cancel()

    async def go_on() -> None:
        for call in (subscriber.poll, subscriber.save):
            with pytest.raises(Error, match="started in another event loop"):
                await call()
        await subscriber.close()

    async def once_more() -> list[bytes | None]:
        async with sim.async_subscriber("a") as newer:
            return [event.value async for event in _first(newer, 1)]

    asyncio.run(begin())
    asyncio.run(go_on())
    assert asyncio.run(once_more()) == [b"a1"]


async def _first(subscriber: Any, count: int) -> Any:
    async for event in subscriber:
        yield event
        count -= 1
        if not count:
            return


def test_reading_the_position_does_not_change_the_threads_state(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two threads that settle one acknowledgement at once would move the position past unacknowledged events."""
    sim, settle, callers = Simulation(), AckTracker.settle, set[str]()

    def noted(acknowledged: AckTracker) -> None:
        callers.add(threading.current_thread().name)
        settle(acknowledged)

    async def main() -> None:
        async with sim.async_subscriber("abc", save_interval_s=60) as subscriber:
            assert subscriber.position.g == subscriber.granted_g
            published(sim, 3)
            event = await anext(subscriber)
            await subscriber.ack(event)
            assert subscriber.position == event.position

    monkeypatch.setattr(AckTracker, "settle", noted)
    run(main)
    assert callers == {"totalorder-s"}


async def some_ready(sim: Simulation, subscriber: AsyncSubscriber[Event]) -> Event:
    """Return an event after which more are ready and reserved."""
    published(sim, 60)
    await subscriber._do(lambda: await_ready(subscriber._started, 60))
    await subscriber.ack(await subscriber.poll_batch(20, 20))
    await subscriber.poll_batch(1, 20)
    return await anext(subscriber)


def test_ready_events_bypass_the_thread_for_a_millisecond() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc", save_interval_s=60) as subscriber:
            first, turns = await some_ready(sim, subscriber), list[str]()
            asyncio.get_running_loop().call_soon(turns.append, "another task")
            second = await anext(subscriber)
            await subscriber.ack(second)
            assert (second.g, subscriber.position, turns) == (first.g + 1, second.position, [])
            sim.now += 0.002
            assert ((await anext(subscriber)).g, turns) == (first.g + 2, ["another task"])

    run(main)


@pytest.mark.parametrize("before", ["a call of the thread", "a cancelled call", "the rest of a cancelled call"])
def test_ready_events_do_not_overtake_earlier_ones(before: str) -> None:
    sim, free = Simulation(), threading.Event()

    async def main() -> None:
        async with sim.async_subscriber("abc", save_interval_s=60) as subscriber:
            last = await some_ready(sim, subscriber)
            if before == "a call of the thread":
                subscriber._submit(lambda: free.wait(BOUND_S))
                asyncio.get_running_loop().call_soon(free.set)
            else:
                cut_off = asyncio.ensure_future(subscriber.poll_batch(3, 20))
                await asyncio.sleep(0)
                cut_off.cancel()
                await asyncio.wait([cut_off])
                await subscriber._do(free.set)
            if before == "the rest of a cancelled call":
                (last,) = await subscriber.poll_batch(1, 20)
            assert ((await anext(subscriber)).g, free.is_set()) == (last.g + 1, True)

    run(main)


def test_pause_does_not_end_iteration_while_events_are_kept() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("a") as subscriber:
            sim.publish("a")
            sim.sequencer.run()
            await subscriber.unsubscribe()
            while subscriber._started._session.subscription.finished is None:
                await subscriber._rest(1)
            cut_off = asyncio.ensure_future(anext(subscriber))
            await asyncio.sleep(0)
            cut_off.cancel()
            await subscriber.metrics()
            subscriber.pause()
            waiting = asyncio.ensure_future(anext(subscriber))
            for _ in range(3):
                await subscriber.metrics()
            subscriber.resume()
            assert (await waiting).value == b"a1"
            assert subscriber.finished

    run(main)


def test_callback_cannot_end_iteration_silently() -> None:
    def exhausted(_: Granted) -> None:
        raise StopAsyncIteration

    async def main() -> None:
        async with Simulation().async_subscriber("a", on_granted=exhausted) as subscriber:
            with pytest.raises(RuntimeError, match="a callback raised StopAsyncIteration"):
                await anext(subscriber)

    run(main)


def test_cancelled_unsubscribe_still_discards_kept_events() -> None:
    sim = Simulation()

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            published(sim, 4)
            await leave_some(subscriber)
            cut_off = asyncio.ensure_future(subscriber.unsubscribe(drain=False))
            await asyncio.sleep(0)
            cut_off.cancel()
            await subscriber.metrics()
            assert not await subscriber.poll_batch(4)
            assert subscriber.finished

    run(main)
