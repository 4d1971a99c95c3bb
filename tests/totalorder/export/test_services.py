"""Services that read an export's topic with `export=`, on a real broker."""

import asyncio
from contextlib import asynccontextmanager, suppress

import pytest
from ordered_topics.shop import BOUND_S, Shop
from waiting import async_wait_until

import totalorder as to

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class Region(Shop):
    """Its domain also reads the ordered topic."""

    def __init__(self, servers, name, folder):
        super().__init__(servers, name)
        self.ordered, self.folder, self.handled = f"{name}.out", folder, []
        self.create(self.ordered)
        self.sequencer.add(self.ordered)

    async def _handle(self, event, _):
        self.handled.append((event.topic, event.value))

    def subscriber(self, kind=to.Subscriber, **settings):
        where = {"domain": self.domain, "bootstrap_servers": self.servers, "initial": "earliest"}
        return kind([self.ordered], **{"id": "ledger", "export": "export", **where, **settings})

    @asynccontextmanager
    async def worker(self):
        store = to.SqlitePositions(self.folder / "bank.db")
        subscriber = self.subscriber(to.AsyncSubscriber, live=True, standby=True, positions=store)

        async def run():
            with suppress(to.SubscriptionEnded):
                async with subscriber:
                    await subscriber.run(self._handle, signals=False)

        task = asyncio.create_task(run())
        try:
            await async_wait_until(lambda: subscriber.caught_up, "the worker is ready")
            yield subscriber
        finally:
            subscriber.stop()
            await task

    async def pay(self, subscriber, value):
        await asyncio.to_thread(self.send, self.payments, value)
        await subscriber.sync(BOUND_S)
        assert (self.payments, value) in self.handled


@pytest.fixture
def region(broker, unique_name, tmp_path):
    with Region(broker.bootstrap_servers, unique_name("shop"), tmp_path) as running:
        yield running


def test_sync_covers_the_source_topics_in_every_worker_and_across_a_takeover(region):
    # With this interval, each payment depends on the early commit.
    settings = {"start": None, "standby": True, "commit_interval_ms": 10_000}

    async def main():
        with region.exporting(**settings) as first:
            async with region.worker() as active, region.worker() as standby:
                await asyncio.gather(*(region.pay(active, b"%d" % n) for n in range(3)))
                for number in range(3, 20):
                    await region.pay(standby, b"%d" % number)
                await asyncio.gather(*(worker.sync() for worker in (active, standby) for _ in range(100)))

                first.export.stop()
                await asyncio.to_thread(first.join)
                waiting = asyncio.create_task(region.pay(standby, b"in the outage"))
                with pytest.raises(to.SyncTimeout, match="a response from export 'export'"):
                    await active.sync(0.5)
                assert not waiting.done()
                with region.exporting(**settings):
                    await waiting
        assert len(region.handled) == 21

    asyncio.run(main())


def test_catch_up_by_stamps_ends_at_the_last_record_of_an_earlier_process(region):
    with region.subscriber(export=f"{region.domain}/export") as service:
        with region.exporting():
            assert list(service.catch_up(BOUND_S)) == []
            values = region.publish(10)
            assert sorted(event.value for event in service.catch_up(BOUND_S)) == values
        with region.exporting():
            assert list(service.catch_up(BOUND_S)) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("export", "text"),
    [("exprot", "a response from export 'exprot'"), ("nowhere/export", r"There is no topic nowhere\.positions")],
)
def test_a_misnamed_export_is_a_timeout_that_names_it(region, export, text):
    with region.exporting(), region.subscriber(export=export) as service:
        with pytest.raises(to.SyncTimeout, match=text):
            service.sync(1.5)
        assert not service.caught_up
