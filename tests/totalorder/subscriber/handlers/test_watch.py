"""A handler that hangs is named in the log, and its event's age is a metric. On in-memory Kafka."""

import asyncio
import threading
from types import SimpleNamespace

import pytest
from live_delivery.domain import CutSimulation
from sim.small_domain import await_ready
from waiting import wait_until

from totalorder import SqlitePositions, SubscriberCollector
from totalorder.subscriber.handlers.watch import HandlerWatch


@pytest.mark.parametrize("concurrency", [None, 2])
@pytest.mark.parametrize("is_async", [False, True], ids=["blocking", "asyncio"])
def test_a_handler_that_blocks_its_thread_is_reported(is_async, concurrency, caplog, monkeypatch):
    monkeypatch.setattr("totalorder.subscriber.handlers.watch._SAMPLE_S", 0.01)
    monkeypatch.setattr("totalorder.subscriber.handlers.watch._WARN_S", 0.2)
    sim, collector, ages = CutSimulation(), SubscriberCollector(), []

    def age_s():
        name = "totalorder_subscriber_oldest_unfinished_seconds"
        return next(family for family in collector.collect() if family.name == name).samples[0].value

    def handle(subscriber, event):
        if event.value == b"hangs":
            wait_until(lambda: "has not finished a#2 (a[0]@1," in caplog.text, "the event is named")
            ages.extend((age_s(), age_s()))
            subscriber.stop()

    def prepare(subscriber):
        collector.add(subscriber)
        sim.write("a", "quick")
        sim.write("a", "hangs")

    async def main():
        async def blocking(event):
            handle(subscriber, event)

        async with sim.async_subscriber("ab") as subscriber:
            prepare(subscriber)
            await subscriber.run(blocking, concurrency=concurrency)
            ages.append(age_s())

    if is_async:
        asyncio.run(main())
    else:
        with sim.subscriber("ab") as subscriber:
            prepare(subscriber)
            subscriber.run(lambda event: handle(subscriber, event), concurrency=concurrency)
            ages.append(age_s())

    assert 0 == ages[2] < 0.2 <= ages[0] < ages[1]
    wait_until(lambda: all(each.name != "totalorder-watch" for each in threading.enumerate()), "the watch ends")


def test_an_event_that_waits_in_a_paused_window_has_no_age():
    source, handlers = SimpleNamespace(is_paused=True, oldest_unfinished=None, unfinished_s=None), []
    host = SimpleNamespace(source=source, store=None)
    with HandlerWatch(host, lambda: SimpleNamespace(sequence=1), lambda: handlers).running():
        assert source.unfinished_s() == 0
        handlers.append("hangs")
        wait_until(source.unfinished_s, "a running handler counts")


@pytest.mark.parametrize("concurrency", [None, 2])
def test_the_event_that_hangs_in_a_batch_is_named_and_not_the_first(concurrency, tmp_path, monkeypatch):
    monkeypatch.setattr("totalorder.subscriber.handlers.batching.attempts.MAX_S", 1e6)
    sim, named, begun = CutSimulation(), [], []

    def handle(event, connection):
        begun.append(connection.total_changes)
        connection.execute("UPDATE totalorder_positions SET nonce = nonce")
        named.append(subscriber._source.oldest_unfinished().value)
        if len(named) == 3:
            subscriber.stop()

    with sim.subscriber("ab", positions=SqlitePositions(tmp_path / "shop.db")) as subscriber:
        for value in "012":
            sim.write("a", value, key=b"same")
        await_ready(subscriber, 3)
        keys = (lambda event: [event.key]) if concurrency else None
        subscriber.run(handle, batch_size=10, concurrency=concurrency, keys=keys)
    assert (named, begun[-1] > 0) == ([b"0", b"1", b"2"], True)
