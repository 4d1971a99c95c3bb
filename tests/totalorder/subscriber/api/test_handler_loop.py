"""`run`, for threads and asyncio: acknowledgement, handler failures and stopping."""

import asyncio
import logging
import os
import signal
import threading
from itertools import pairwise
from typing import Any

import pytest
from harness.handler_apis import BOUND_S, HandlerApi, rest, sim_with
from harness.logs import by_us
from sim.receipts import receipts_of
from waiting import wait_until

from totalorder.errors import Error, Fenced, HandlerFailed, SettingsError
from totalorder.kafka.transport import Partition
from totalorder.subscriber import Event, Lost, Retry


@pytest.fixture(params=["run", "async run"])
def api(request: pytest.FixtureRequest) -> HandlerApi:
    return HandlerApi(request.param)


def test_each_event_is_acknowledged_when_its_handler_returns(api: HandlerApi) -> None:
    sim, seen = sim_with(6), list[bytes | None]()

    def handle(subscriber: Any, event: Event) -> None:
        assert subscriber.position.g < event.g
        seen.append(event.value)
        if len(seen) == 4:
            subscriber.stop()

    api.run(sim, handle)
    assert seen == [b"a1", b"b2", b"c3", b"a4"]
    assert [event.value for event in rest(sim)] == [b"b5", b"c6"]
    assert api.left is None


def test_first_failure_ends_run_by_default_and_loses_nothing(api: HandlerApi) -> None:
    sim, seen = sim_with(4), list[bytes | None]()

    def handle(_: Any, event: Event) -> None:
        seen.append(event.value)
        if event.value == b"b2":
            raise ValueError("no such customer")

    with pytest.raises(
        HandlerFailed, match=r"failed on b#1 \(b\[0\]@0, g 3\) at attempt 1: ValueError: no such"
    ) as raised:
        api.run(sim, handle)
    assert isinstance(raised.value.__cause__, ValueError)
    assert seen == [b"a1", b"b2"]
    # Acknowledging a later event would acknowledge this one too.
    assert isinstance(api.left, HandlerFailed)
    assert "without acknowledging" in str(api.left)
    assert [event.value for event in rest(sim)] == [b"b2", b"c3", b"a4"]


def test_retries_keep_the_order_and_back_off(api: HandlerApi, caplog: pytest.LogCaptureFixture) -> None:
    sim, seen = sim_with(3), list[tuple[bytes | None, float]]()

    def handle(subscriber: Any, event: Event) -> None:
        seen.append((event.value, sim.now))
        if event.value == b"a1" and len(seen) < 5:
            raise ConnectionError("try later")
        if event.value == b"c3":
            subscriber.stop()

    with caplog.at_level(logging.WARNING, "totalorder.subscriber"):
        api.run(sim, handle, retry=Retry(first_s=1, most_s=5))
    assert [value for value, _ in seen] == [b"a1"] * 5 + [b"b2", b"c3"]
    times = [at for _, at in seen]
    waits = [round(after - before) for before, after in pairwise(times[:5])]
    assert waits == [1, 2, 4, 5]
    assert "a#1 (a[1]@0, g 2) at attempt 4: ConnectionError: try later; retrying in 5 s" in caplog.text
    assert [receipt.g for receipt in receipts_of(sim.kafka, "s")] == [2, 3, 4]


def test_exhausted_attempts_end_run(api: HandlerApi) -> None:
    sim, seen = sim_with(2), list[bytes | None]()

    def handle(_: Any, event: Event) -> None:
        seen.append(event.value)
        raise ValueError("never")

    with pytest.raises(HandlerFailed, match="at attempt 3"):
        api.run(sim, handle, retry=Retry(times=2))
    assert seen == [b"a1"] * 3
    assert [event.value for event in rest(sim)] == [b"a1", b"b2"]


@pytest.mark.slow
def test_lease_is_renewed_during_backoff(api: HandlerApi) -> None:
    sim, failures = sim_with(1), 0

    def handle(subscriber: Any, _: Event) -> None:
        nonlocal failures
        failures += 1
        if failures < 30:
            raise ValueError("not yet")
        subscriber.stop()

    api.run(sim, handle, settings={"lease_s": 20}, retry=Retry(first_s=15, most_s=15))
    assert sim.now > 300
    assert rest(sim) == []


def test_stop_between_attempts_leaves_the_event_to_the_next_process(api: HandlerApi) -> None:
    sim, seen = sim_with(2), list[bytes | None]()

    def handle(subscriber: Any, event: Event) -> None:
        seen.append(event.value)
        subscriber.stop()
        raise ValueError("no")

    api.run(sim, handle, retry=Retry(first_s=1e6, most_s=1e6))
    assert seen == [b"a1"]
    assert isinstance(api.left, HandlerFailed)
    assert [event.value for event in rest(sim)] == [b"a1", b"b2"]


def test_another_process_that_takes_over_ends_the_attempts(api: HandlerApi) -> None:
    sim, seen = sim_with(2), list[bytes | None]()

    def handle(_: Any, event: Event) -> None:
        seen.append(event.value)
        sim.subscriber("abc")
        raise ValueError("no")

    with pytest.raises(Fenced):
        api.run(sim, handle, retry=Retry(first_s=5))
    assert seen == [b"a1"]


@pytest.mark.parametrize("lapses", [True, False])
def test_another_process_takes_over_the_event_of_a_hung_handler(api: HandlerApi, lapses: bool) -> None:
    """The handler eventually returns so that the test can end. Its event is handled twice and tagged."""
    sim, others = sim_with(3), list[Event]()

    def handle(_: Any, event: Event) -> None:
        if lapses:
            sim.tick(40)
            sim.publish("a")
            sim.tick(1)
        others.extend(rest(sim))

    with pytest.raises(Fenced):
        api.run(sim, handle, settings={"lease_s": 30})
    assert [event.value for event in others] == [b"a1", b"b2", b"c3", *([b"a4"] if lapses else [])]
    assert others[0].tag == "redelivered"


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_signal_ends_run_after_the_current_event(api: HandlerApi, number: signal.Signals) -> None:
    sim, seen = sim_with(3), list[bytes | None]()
    before = signal.getsignal(number)

    def handle(_: Any, event: Event) -> None:
        os.kill(os.getpid(), number)
        seen.append(event.value)

    api.run(sim, handle)
    assert seen == [b"a1"]
    assert signal.getsignal(number) is before
    assert [event.value for event in rest(sim)] == [b"b2", b"c3"]


def test_second_signal_goes_to_the_previous_handler(api: HandlerApi) -> None:
    sim = sim_with(1)

    def handle(_: Any, event: Event) -> None:
        os.kill(os.getpid(), signal.SIGINT)
        os.kill(os.getpid(), signal.SIGINT)
        raise AssertionError("it is interrupted before")

    with pytest.raises((KeyboardInterrupt, asyncio.CancelledError)):
        api.run(sim, handle, retry=Retry())
    assert [event.value for event in rest(sim)] == [b"a1"]


def test_signal_logs_what_run_is_waiting_for(api: HandlerApi, caplog: pytest.LogCaptureFixture) -> None:
    """The signal arrives after the handler, as when an acknowledgement waits for an unreachable broker.

    It goes to the waiting thread, which need not be the main thread.
    """
    sim = sim_with(2)
    transport = sim.transport()
    send = transport.send

    def slow(partition: Partition, *arguments: Any, **settings: Any) -> int:
        if partition.topic == "d.positions" and seen == [b"a1"]:
            seen.append(None)
            signal.raise_signal(signal.SIGTERM)
            wait_until(lambda: "run() will return" in caplog.text, "the signal is heard")
        return send(partition, *arguments, **settings)

    transport.send = slow  # type: ignore[method-assign]
    seen: list[bytes | None] = []
    api.run(sim, lambda _, event: seen.append(event.value), settings={"transport": transport})
    assert [line for line in by_us(caplog) if "run() will return" in line] == [
        (
            "SIGTERM: run() will return after a#1 (a[1]@0, g 2) is handled and acknowledged; "
            "a second signal ends it immediately"
        )
    ]
    assert [event.value for event in rest(sim)] == [b"b2"]


def test_signal_handling_can_be_disabled(api: HandlerApi) -> None:
    sim, handlers = sim_with(1), list[object]()
    before = signal.getsignal(signal.SIGTERM)

    def handle(subscriber: Any, _: Event) -> None:
        handlers.append(signal.getsignal(signal.SIGTERM))
        subscriber.stop()

    api.run(sim, handle, signals=False)
    assert handlers == [before]


def test_ignored_signal_stays_ignored(api: HandlerApi) -> None:
    sim, before = sim_with(1), signal.signal(signal.SIGINT, signal.SIG_IGN)

    def handle(subscriber: Any, _: Event) -> None:
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
        subscriber.stop()

    try:
        api.run(sim, handle)
        assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGINT, before)


def test_run_works_outside_the_main_thread(api: HandlerApi) -> None:
    sim, seen = sim_with(2), list[bytes | None]()

    def handle(subscriber: Any, event: Event) -> None:
        seen.append(event.value)
        if len(seen) == 2:
            subscriber.stop()

    thread = threading.Thread(target=api.run, args=(sim, handle))
    thread.start()
    thread.join(BOUND_S)
    assert seen == [b"a1", b"b2"]


def test_a_notice_of_loss_goes_to_the_handler(api: HandlerApi) -> None:
    sim = sim_with(3)
    sim.tick(0)
    sim.kafka.trim(Partition("b", 0), 1)
    seen: list[object] = []

    def handle(subscriber: Any, event: Event | Lost) -> None:
        seen.append(type(event))
        if len(seen) == 3:
            subscriber.stop()
        if isinstance(event, Lost):
            raise ValueError("lost")

    with pytest.raises(HandlerFailed, match=r"the loss notice for b\[0\]@0, g 3"):
        api.run(sim, handle, settings={"on_lost": "skip"})
    assert seen == [Event, Lost]


def test_an_async_handler_is_refused_without_acknowledging_the_event() -> None:
    sim = sim_with(1)

    async def handler(event: Event) -> None:
        pass

    with sim.subscriber("abc") as subscriber, pytest.raises(Error, match="does not await it"):
        subscriber.run(handler)
    assert len(rest(sim)) == 1


def test_handler_that_blocks_the_loop_is_reported() -> None:
    sim = sim_with(1)

    async def main() -> None:
        async with sim.async_subscriber("abc") as subscriber:
            await subscriber.run(lambda event: None)  # type: ignore[arg-type,return-value]

    with pytest.raises(Error, match="did not return an awaitable"):
        asyncio.run(main())
    assert len(rest(sim)) == 1


def test_cancelled_run_leaves_the_current_event_unacknowledged() -> None:
    sim = sim_with(2)

    async def main() -> None:
        started = asyncio.Event()

        async def handler(event: Event) -> None:
            started.set()
            await asyncio.Event().wait()

        async with sim.async_subscriber("abc") as subscriber:
            task = asyncio.ensure_future(subscriber.run(handler))
            await started.wait()
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            with pytest.raises(HandlerFailed, match="without acknowledging"):
                await subscriber.poll(0)

    asyncio.run(asyncio.wait_for(main(), BOUND_S))
    assert [event.value for event in rest(sim)] == [b"a1", b"b2"]


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"times": 0}, "times = 0 must be at least 1"),
        ({"times": 1.5}, "times = 1.5 is not an integer"),
        ({"first_s": 0}, "first_s = 0 must be more than 0"),
        ({"most_s": float("nan")}, "most_s = nan must be more than 0"),
    ],
)
def test_invalid_attempts_or_durations_are_refused(given: dict[str, Any], message: str) -> None:
    with pytest.raises(SettingsError, match=message):
        Retry(**given)


def test_invalid_retry_argument_is_refused(api: HandlerApi) -> None:
    with pytest.raises(SettingsError, match="retry is not a Retry: 3"):
        api.run(sim_with(0), lambda *_: None, retry=3)


def test_backoff_is_capped_after_any_number_of_failures() -> None:
    retry = Retry(first_s=0.5, most_s=60)
    assert [retry.wait_s(failures) for failures in (1, 2, 3, 8, 9, 10_000_000)] == [0.5, 1, 2, 60, 60, 60]
    assert [Retry(times=2).wait_s(failures) for failures in (1, 2, 3)] == [0.1, 0.2, None]
