"""What only an AsyncReader has to get right. test_source_contract.py covers the rest."""

import asyncio
import threading

import pytest
from live_delivery.domain import LiveSimulation, values
from waiting import BOUND_S

from totalorder import AsyncReader, Error, Reader, SettingsError


def sim_with(count):
    sim = LiveSimulation()
    for number in range(1, count + 1):
        sim.write("a", str(number))
    sim.tick(0)
    return sim


def test_positions_do_not_pass_the_events_of_a_cancelled_poll():
    async def main():
        async with sim_with(4).reader(kind=AsyncReader, live=False, until="now") as reader:
            while len(reader._started._session.ready) < 4:
                reader._started._session.pump(0)
            release = threading.Event()
            reader._submit(lambda: release.wait(BOUND_S))
            poll = asyncio.create_task(reader.poll_batch(10, BOUND_S))
            await asyncio.sleep(0)
            poll.cancel()
            release.set()
            assert (await reader.metrics()).delivered == 4
            assert (reader.position.g, reader.frontier.g, reader.finished) == (0, 0, False)
            first = await reader.poll()
            assert reader.position == reader.frontier == first.position
            assert values([first, *[event async for event in reader]]) == ["1", "2", "3", "4"]
            assert (reader.position.g, reader.finished) == (4, True)

    asyncio.run(main())


def test_progress_ends_a_poll_without_events():
    async def main():
        async with sim.reader("b", kind=AsyncReader, live=False) as reader:
            assert not await reader.poll_batch(timeout_s=600, progress=True)
            assert (reader.frontier.g, reader.position.g, sim.now < 60) == (2, 0, True)

    sim = sim_with(2)
    asyncio.run(main())


def test_misuse_is_reported():
    async def main():
        reader = sim_with(0).reader(kind=AsyncReader, live=False)
        with pytest.raises(Error, match="this AsyncReader is not started"):
            await reader.poll()
        async with reader:
            assert repr(reader) == "<AsyncReader of domain 'd', topics a, b: at g 0>"
        with pytest.raises(Error, match="this AsyncReader is closed"):
            await reader.poll()
        with pytest.raises(SettingsError, match="Missing argument: domain"):
            await AsyncReader(["a"]).start()

    asyncio.run(main())
    with pytest.raises(TypeError, match="id"):
        AsyncReader(["a"], domain="d", id="s")


@pytest.mark.parametrize("warn_unseen", [True, False])
def test_the_warning_about_a_topic_without_events_can_be_turned_off(caplog, warn_unseen):
    with sim_with(1).reader(kind=Reader, live=False, until="now", warn_unseen=warn_unseen) as reader:
        assert values(reader) == ["1"]
    assert ('no event of topic "b"' in caplog.text) == warn_unseen
