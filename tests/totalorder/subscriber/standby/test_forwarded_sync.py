"""A standby's `sync` and `caught_up` on a real broker."""

import asyncio
import sqlite3
import threading
from contextlib import asynccontextmanager, closing, suppress

import pytest
from harness.thread_sequencer import ThreadSequencer
from operations import domain
from waiting import async_wait_until, wait_until

import totalorder as to
from totalorder.subscriber.standby.channel import Sender

pytestmark = [pytest.mark.broker, pytest.mark.slow]


class Service:
    """Processes of one id, whose handlers wait for `gate`."""

    def __init__(self, job, folder):
        self.job = job
        self.folder = folder
        self.handled = 0
        self.refusals = []
        self.gate = asyncio.Event()

    def write(self):
        domain.publish(self.job.servers, self.job.event_topics[0], 1)

    async def _handle(self, *_):
        await self.gate.wait()
        self.handled += 1

    @asynccontextmanager
    async def process(self, database="shared.db", **settings):
        store = database and to.SqlitePositions(self.folder / database)
        where = {"domain": self.job.domain, "bootstrap_servers": self.job.servers}
        subscriber = to.AsyncSubscriber(
            self.job.event_topics, id="s", standby=True, positions=store, **where, **settings
        )

        async def run():
            try:
                with suppress(to.SubscriptionEnded):
                    async with subscriber:
                        await subscriber.run(self._handle, signals=False)
            except to.SettingsError as error:
                self.refusals.append(error)

        task = asyncio.create_task(run())
        try:
            yield subscriber
        finally:
            subscriber.stop()
            self.gate.set()
            await task

    @asynccontextmanager
    async def pair(self, **settings):
        async with self.process(**settings) as active:
            await active.sync(60)
            async with self.process(**settings) as standby:
                await async_wait_until(lambda: standby.caught_up, "the standby is ready")
                yield active, standby


@pytest.fixture
def service(broker, new_topic, unique_name, tmp_path):
    with ThreadSequencer(broker.bootstrap_servers, unique_name("shop"), [new_topic("orders")]) as job:
        yield Service(job, tmp_path)
    wait_until(lambda: all("totalorder-standby" not in each.name for each in threading.enumerate()), "the threads end")


async def times_out_with(subscriber, text):
    async def matches():
        with pytest.raises(to.SyncTimeout) as raised:
            await subscriber.sync(0.7)
        return text in str(raised.value)

    await async_wait_until(matches, f"the timeout has {text!r}")


@pytest.mark.parametrize("client", ["kafka-python", pytest.param("confluent", marks=pytest.mark.long)])
def test_a_standby_waits_for_the_active_process_and_keeps_waiting_through_a_takeover(service, client):
    async def main():
        async with service.pair(client=client) as (active, standby):
            service.write()
            await times_out_with(standby, f"which waits for the handler of {service.job.event_topics[0]}#1")
            service.gate.set()
            await asyncio.gather(*(standby.sync() for _ in range(50)))
            assert service.handled == 1

            active.pause()
            service.write()
            waiting = asyncio.create_task(standby.sync(60))
            await times_out_with(standby, "the subscriber is paused")
            active.stop()
            await waiting
            assert service.handled == 2
            assert standby.caught_up
        assert not standby.caught_up

    asyncio.run(main())


def test_a_late_response_does_not_end_a_later_call(service, monkeypatch):
    send, is_held, release = Sender.send, threading.Event(), threading.Event()

    def delayed(sender, messages):
        if messages[0].kind == "done":
            is_held.set()
            release.wait(30)
        return send(sender, messages)

    async def main():
        async with service.pair() as (_, standby):
            await standby.sync()  # every earlier response is written now
            monkeypatch.setattr(Sender, "send", delayed)
            first = asyncio.create_task(standby.sync())
            await async_wait_until(is_held.is_set, "the active process responds")
            service.write()
            later = asyncio.create_task(standby.sync())
            await times_out_with(standby, "a response from the active process")
            release.set()
            await times_out_with(standby, "the handler of")
            assert not later.done()
            service.gate.set()
            await asyncio.gather(first, later)

    asyncio.run(main())


def test_a_standby_without_the_database_of_the_active_process_never_succeeds(service):
    async def main():
        async with service.process() as active:
            await active.sync(60)
            async with service.process("other.db") as standby, service.process(None) as without_store:
                await times_out_with(standby, "another database")
                with pytest.raises(to.Error, match="is not started"):
                    await without_store.sync()
                assert not standby.caught_up
                assert not without_store.caught_up
                with pytest.raises(to.SettingsError, match="timeout_s"):
                    await standby.sync(0)
                waiting = asyncio.create_task(standby.sync())
            with pytest.raises(to.SubscriptionEnded, match="stopped"):
                await waiting

    asyncio.run(main())


@pytest.mark.parametrize("is_copy", [True, False])
def test_a_standby_on_a_copy_or_an_empty_database_is_refused(is_copy, service):
    other = service.folder / "other.db"

    async def main():
        service.gate.set()
        async with service.process() as active:
            await active.sync(60)
            if is_copy:
                with closing(sqlite3.connect(service.folder / "shared.db")) as shared:
                    shared.execute("VACUUM INTO ?", [str(other)])
            else:
                to.SqlitePositions(other)._prepare()

            service.write()
            async with service.process("other.db") as standby:
                with pytest.raises(to.SettingsError, match="uses another database"):
                    await standby.sync()
                await async_wait_until(lambda: service.refusals, "its start has failed")
                assert not standby.caught_up
            await active.sync()

    asyncio.run(main())
