"""`bench relay`: its feed, its checks of the clients' events, and small runs on real processes."""

import asyncio
import json
import signal
import time
from contextlib import aclosing

import pytest

from totalorder.bench.harness.outcome import Request, Size
from totalorder.bench.relay import clients, command, failover
from totalorder.bench.relay.feed import MARK, TOPIC, VALUE, Schedule, SyntheticFeed
from totalorder.bench.relay.processes import Child, until
from totalorder.bench.relay.servers import serve_relay
from totalorder.errors import Error
from totalorder.relay.server.relay import Relay
from totalorder.relay.server.settings import RelaySettings


class LossyFeed(SyntheticFeed):
    async def read(self, trees, start):
        async for chunk in super().read(trees, start):
            yield chunk._replace(entries=[entry for entry in chunk.entries if entry.g != 2])


def test_the_feed_yields_each_event_once_and_not_before_it_is_due():
    async def read():
        schedule, seen = Schedule(3, batches=2), []
        schedule.start()
        async with aclosing(SyntheticFeed(schedule).read(frozenset({TOPIC}), 1)) as chunks:
            async for chunk in chunks:
                assert chunk.after == 1 + len(seen)
                assert all(schedule.due_at((entry.g + 2) // 3) <= time.monotonic() for entry in chunk.entries)
                seen += [entry.g for entry in chunk.entries]
                if chunk.through == 6:
                    break
        return seen

    assert asyncio.run(read()) == [2, 3, 4, 5, 6]
    assert (len(VALUE), json.loads(VALUE)["note"].count(MARK)) == (200, 1)


def test_the_clients_notice_an_event_that_the_relay_leaves_out():
    async def run():
        schedule = Schedule(3, batches=1)
        async with (
            Relay(RelaySettings(port=0, topics=[TOPIC]), LossyFeed(schedule)) as relay,
            clients.Audience(relay.url) as audience,
        ):
            await audience.add(2)
            follower = failover.Follower([relay.url])
            await until(lambda: bool(follower.history), "the client")
            schedule.start()
            await audience.received(2)
            assert audience.arrivals(2).shape == (2, 2)
            with pytest.raises(Error, match="2 clients did not receive 3"):
                audience.arrivals(3)
            with pytest.raises(Error, match="missed or repeated events after g 0"):
                await follower.task

    asyncio.run(run())


@pytest.mark.slow
def test_a_process_that_fails_ends_the_run_with_an_error():
    with Child(serve_relay, None) as child, pytest.raises(Error, match="process failed: serve_relay"):
        asyncio.run(child.result())


@pytest.mark.long
def test_a_smoke_run_measures_the_fanout_and_both_failovers(tmp_path):
    data = json.loads(json.dumps(command.run(Request(size=Size.SMOKE, out=tmp_path)).data))
    assert len(data["fanout"]) == 1
    assert all(each["deliveries_per_cpu_s"] > 0 and each["median_ms"] > 0 for each in data["fanout"])
    assert [(each["seconds"] > 0, each["replays"]) for each in data["resume"]] == [(True, 0)]
    assert [(each["fault"], each["children"]) for each in data["repair"]] == [("root is killed", 2)]


@pytest.mark.long
def test_a_stalled_root_delays_the_clients_of_other_relays_until_they_give_up_on_it():
    (repair,) = asyncio.run(failover.repair(4, [("root", signal.SIGSTOP)]))
    assert (repair.fault, repair.children) == ("root stalls", 3)
    assert repair.seconds > 1
