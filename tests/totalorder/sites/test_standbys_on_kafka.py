"""Standbys and `sync` of a federation's subscriber, on a real broker."""

import asyncio
import threading
from contextlib import asynccontextmanager, suppress

import pytest
from waiting import async_wait_until, wait_until

import totalorder as to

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
