"""Standbys and `sync` of a federation's subscriber, on a real broker."""

import asyncio
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, suppress

import pytest
from harness.bank import Bank
from waiting import async_wait_until, wait_until

import totalorder as to
from totalorder.sites.session.client import KafkaSiteClient

from .test_on_kafka import WAIT_S, shop, take, values  # noqa: F401

pytestmark = pytest.mark.broker


@pytest.mark.slow
def test_a_standby_syncs_with_both_sites_and_takes_over(shop, tmp_path):  # noqa: F811
    handled = []

    async def handle(event, _):
        handled.append(int(event.value))

    @asynccontextmanager
    async def process():
        options = {"live": True, "standby": True, "initial": "earliest", "home": "eu", "federation": shop.path}
        subscriber = to.AsyncSubscriber(shop.names, id="s", positions=to.SqlitePositions(tmp_path / "s.db"), **options)

        async def run():
            with suppress(to.SubscriptionEnded):
                async with subscriber:
                    await subscriber.run(handle, signals=False, batch_size=10)

        task = asyncio.create_task(run())
        try:
            yield subscriber
        finally:
            subscriber.stop()
            await task

    async def pay(subscriber, *sites):
        for site in sites:
            await asyncio.to_thread(shop.publish, site)
            await subscriber.sync(WAIT_S)
            assert handled == list(range(1, shop.count + 1))

    async def main():
        async with process() as active:
            await pay(active, "us", "eu")
            async with process() as standby:
                await async_wait_until(lambda: standby.caught_up, "the standby is ready")
                await pay(standby, "us", "eu", "us")
                active.stop()
                await pay(standby, "us", "eu")

    asyncio.run(main())
    wait_until(lambda: not any(one.name.endswith("-ends") for one in threading.enumerate()), "the threads end")


@pytest.mark.parametrize("live", [False, True])
def test_catch_up_ends_after_the_writes_of_both_sites(shop, live):  # noqa: F811
    with shop.subscriber("s", live=live) as subscriber:
        for _ in range(3):
            count = shop.count
            shop.publish("eu", "us", "us")
            assert sorted(values(subscriber.catch_up(WAIT_S))) == [count + 1, count + 2, count + 3]
        assert list(subscriber.catch_up(WAIT_S)) == []
        assert subscriber.caught_up


@pytest.mark.long
def test_a_store_resumes_within_a_slice_while_that_job_is_down(shop, tmp_path, monkeypatch):  # noqa: F811
    path = tmp_path / "application.db"
    monkeypatch.setattr(KafkaSiteClient, "is_job_down", lambda _: True)  # no standby writes these slices
    with shop.subscriber("s", live=True, receipts=False, positions=to.SqlitePositions(path)) as first:
        shop.publish("eu", "us")
        events = take(first, 2)
        shop.jobs["us"].stamping.clear()
        shop.publish(*["us"] * 40)
        events += take(first, 40)
        last = next(at for at in range(2, 41) if events[at].time_ms == events[at + 1].time_ms)
        with closing(sqlite3.connect(path)) as database:
            database.execute("BEGIN")
            first.ack(events[last], within=database)
            database.commit()

    with shop.subscriber("s", live=True, receipts=False, positions=to.SqlitePositions(path)) as second:
        assert values(take(second, 41 - last)) == values(events[last + 1 :])
        shop.jobs["us"].stamping.set()
        shop.publish("us")
        assert values(take(second, 1)) == [43]


@pytest.mark.long
def test_the_bank_shows_payments_of_both_sites_through_any_worker(shop, new_topic, tmp_path):  # noqa: F811
    names = {"deposits": shop.topics["eu"], "bank.parked": new_topic("parked", cleanup_policy="compact")}
    bank = Bank(shop.jobs["eu"], shop._producer, names, tmp_path)
    with bank.serving(2, FEDERATION=shop.path, HOME_SITE="eu", TOPICS=",".join(shop.names)) as server:
        for number in range(1, 6):
            far = b'{"id": "us%d", "target": "ann", "amount": 10}' % number
            shop._producer.send(shop.topics["us"], far).get(WAIT_S)
            assert server.request_until_served("/accounts/ann")[2]["balance"] == 11 * number - 1
            near = {"id": f"eu{number}", "target": "ann", "amount": 1}
            assert server.request_until_served("/deposits", near)[2]["status"] == "accepted"
