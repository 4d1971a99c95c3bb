"""How long clients wait when a relay is killed or stalls. They use the product's client, and check every g.

Each batch has one event, so a batch's number is its g. All clients decode their events in one process, which would
become the bottleneck with larger batches.
"""

import asyncio
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Any, NamedTuple

import aiohttp

from totalorder.bench.harness.outcome import progress
from totalorder.bench.relay.feed import INTERVAL_S, TOPIC, Schedule, SyntheticFeed
from totalorder.bench.relay.processes import TIMEOUT_S, Child, until
from totalorder.bench.relay.servers import HOST, serve_mesh_relay, serve_relay
from totalorder.errors import Error
from totalorder.relay.client.stream import Connector, follow
from totalorder.subscriber.live_position import confirmed_of

_LEAD_S = 0.01


class Follower:
    """A client that reads from a choice of relays."""

    def __init__(self, relays: Sequence[str]) -> None:
        self.history: list[tuple[float, int]] = []
        """The time and the position of each update."""
        self.on_update: Callable[[Follower, float, int], None] = lambda *_: None
        self.task = asyncio.create_task(self._follow(relays))

    def reached_at(self, g: int) -> float:
        """Return when the client first had all events through `g`."""
        return next(at for at, reached in self.history if reached >= g)

    async def _follow(self, relays: Sequence[str]) -> None:
        async def no_token() -> None:
            return None

        async for update in follow(Connector(relays=relays, token=no_token), [TOPIC], None, "now"):
            after = self.history[-1][1] if self.history else confirmed_of(update.position).g
            if [entry.g for entry in update.entries] != list(range(after + 1, confirmed_of(update.position).g + 1)):
                raise Error(f"A client missed or repeated events after g {after}", remedy="Please report this")
            self.history.append((time.monotonic(), confirmed_of(update.position).g))
            self.on_update(self, *self.history[-1])


@asynccontextmanager
async def _following(choices: Iterable[Sequence[str]]) -> AsyncIterator[list[Follower]]:
    followers = []
    try:
        for relays in choices:
            followers.append(Follower(relays))
            if len(followers) % 100 == 0:
                await _all_reach(followers, 0)
        await _all_reach(followers, 0)
        yield followers
    finally:
        for follower in followers:
            follower.task.cancel()
        await asyncio.gather(*(follower.task for follower in followers), return_exceptions=True)


async def _all_reach(followers: Sequence[Follower], g: int) -> None:
    def reached(follower: Follower) -> bool:
        if follower.task.done():
            follower.task.result()
        return bool(follower.history) and follower.history[-1][1] >= g

    await until(lambda: all(map(reached, followers)), f"all clients to reach g {g}")


async def _signal_before_a_batch(schedule: Schedule, pid: int, number: int) -> tuple[float, int]:
    """Send a signal just before a batch is due. Return the time, and the first batch that the process cannot send."""
    await asyncio.sleep(schedule.due_at(schedule.due_by(time.monotonic()) + 2) - _LEAD_S - time.monotonic())
    os.kill(pid, number)
    now = time.monotonic()
    return now, schedule.due_by(now) + 1


async def _status(url: str) -> Any:
    async with aiohttp.request("GET", f"{url}/v1/status", raise_for_status=True) as response:
        return await response.json()


class Resume(NamedTuple):
    """The result of killing a relay that has clients."""

    seconds: float
    """Until the last client was at most one batch behind the feed, at the other relay."""
    replays: int
    """How often the other relay had to read the feed again."""


async def resume(clients: int) -> Resume:
    """Connect all clients to one relay, start a second, and kill the first."""
    schedule = Schedule(events_per_batch=1)
    feed = SyntheticFeed(schedule)
    async with AsyncExitStack() as stack:
        # The second relay's port refuses connections until all clients have settled on the first relay.
        reserved = stack.enter_context(socket.socket())
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        reserved.bind((HOST, 0))
        port = reserved.getsockname()[1]
        victim = stack.enter_context(Child(serve_relay, feed))
        relays = [await victim.result(), f"http://{HOST}:{port}"]
        followers = await stack.enter_async_context(_following([relays] * clients))
        await stack.enter_context(Child(serve_relay, feed, port)).result()
        schedule.start()
        await _all_reach(followers, 5)
        killed_at, batch = await _signal_before_a_batch(schedule, victim.pid, signal.SIGKILL)
        current_at: dict[Follower, float] = {}

        def note_if_current(follower: Follower, now: float, g: int) -> None:
            if g >= max(batch, schedule.due_by(now) - 1):
                current_at.setdefault(follower, now)

        for follower in followers:
            follower.on_update = note_if_current
        await until(lambda: len(current_at) == clients or any(x.task.done() for x in followers), "clients to catch up")
        await _all_reach(followers, batch)
        status = await _status(relays[1])
    return Resume(max(current_at.values()) - killed_at, status["counters"].get("replays", 0))


class Repair(NamedTuple):
    """The result of one fault in a tree."""

    fault: str
    children: int
    """How many relays lost their parent."""
    seconds: float
    """Until the client of every other relay had the first batch that was due after the fault."""


class _Member(NamedTuple):
    pid: int
    url: str
    follower: Follower


async def repair(relays: int, faults: Sequence[tuple[str, signal.Signals]]) -> list[Repair]:
    """Build a mesh with a client at each relay, and send each signal to the "root" or to a "forwarder".

    The forwarder is the relay with the most children apart from the root.
    """
    schedule = Schedule(events_per_batch=1)
    results = []
    async with AsyncExitStack() as stack:
        started: list[tuple[int, str, str]] = []
        for _ in range(relays):
            seeds = [address for _, _, address in started[:1]]
            child = stack.enter_context(Child(serve_mesh_relay, SyntheticFeed(schedule), seeds))
            url, address = await child.result()
            started.append((child.pid, url, address))
        schedule.start()
        followers = await stack.enter_async_context(_following([url] for _, url, _ in started))
        members = {
            address: _Member(pid, url, each) for (pid, url, address), each in zip(started, followers, strict=True)
        }
        for role, number in faults:
            trees = await _settled_tree(members)
            candidates = [address for address, tree in trees.items() if (tree["parent"] is None) == (role == "root")]
            address = max(candidates, key=lambda address: len(trees[address]["children"]))
            if not trees[address]["children"]:
                progress("Skipping a fault, because the tree has no forwarder")
                continue
            victim = members.pop(address)
            victim.follower.task.cancel()
            others = [member.follower for member in members.values()]
            failed_at, batch = await _signal_before_a_batch(schedule, victim.pid, number)
            await _all_reach(others, batch)
            seconds = max(follower.reached_at(batch) for follower in others) - failed_at
            if number is signal.SIGSTOP:
                os.kill(victim.pid, signal.SIGKILL)
            fault = f"{role} {'stalls' if number is signal.SIGSTOP else 'is killed'}"
            results.append(Repair(fault, len(trees[address]["children"]), seconds))
    return results


async def _settled_tree(members: dict[str, _Member]) -> dict[str, Any]:
    """Wait until the relays form one tree in which only the root reads the feed, and return each relay's part."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        statuses = await asyncio.gather(*(_status(member.url) for member in members.values()))
        trees = {address: status["trees"][TOPIC] for address, status in zip(members, statuses, strict=True)}
        upward = {(address, tree["parent"]) for address, tree in trees.items() if tree["parent"]}
        downward = {(child, address) for address, tree in trees.items() for child in tree["children"]}
        if upward == downward and len(upward) == len(trees) - 1 and sum(t["reads_kafka"] for t in trees.values()) == 1:
            return trees
        await asyncio.sleep(3 * INTERVAL_S)
    raise Error(f"The relays did not form one tree within {TIMEOUT_S:g} s", remedy="Run it again on a quiet machine")
