"""The trials: a steady load on an edge group and on NATS, killed members, and memory over a long run."""

import os
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from random import Random

import numpy as np

from totalorder.bench.harness.latency import percentiles_ms
from totalorder.bench.harness.nats_server import NatsServer
from totalorder.bench.harness.usage import CpuMeter, resident_mb
from totalorder.edge.demo.check import check, first_deliveries
from totalorder.edge.demo.cluster import MEMBER_PROGRAM, TIMEOUT_S, Cluster
from totalorder.edge.demo.history import Entry, History, HistoryReader
from totalorder.local.processes import Process, Processes, StallTimer

VALUE_BYTES = 200
LOSS = 0.1
_STALL_S = 20.0
"""After this long without a delivery anywhere, the remaining events count as missing."""


@dataclass(frozen=True, kw_only=True)
class Steady:
    """The figures of a steady load. Latency is from the call of `publish` to the delivery at each member."""

    system: str
    members: int
    deliveries: int
    p50_ms: float
    p99_ms: float
    late: int
    missing: int
    bytes_per_delivery: float
    cores: float
    other_cores: float
    load_average: float
    violations: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class Kills:
    """The longest gap between two deliveries at any survivor, in equal windows without and with a kill."""

    members: int
    without_ms: Sequence[float]
    with_ms: Sequence[float]
    other_cores: float
    violations: Sequence[str]


@dataclass(frozen=True, kw_only=True)
class MemberMemory:
    """The resident memory of the largest member after each tenth of a run."""

    members: int
    events: int
    resident_mb: Sequence[float]
    violations: Sequence[str]


class GroupLoad:
    """Publishes evenly spaced events at random members, and follows what the members deliver."""

    def __init__(self, members: Mapping[str, Process], history: Callable[[str], History], rate: float) -> None:
        self.count = 0
        self._members, self._history, self._rate, self._random = members, history, rate, Random(0)
        self._names = list(members)
        self._sent = dict.fromkeys(members, 0)

    def run(self, seconds: float) -> tuple[float, float]:
        """Publishes for this long, and returns the start and the end on the monotonic clock."""
        start = time.monotonic()
        for number in range(round(seconds * self._rate)):
            self.publish(self._random.choice(list(self._members)))
            time.sleep(max(0.0, start + (number + 1) / self._rate - time.monotonic()))
        return start, time.monotonic()

    def publish(self, name: str) -> None:
        """Has one member publish the next event."""
        self.count += 1
        self._sent[name] += 1
        self._members[name].send(publish=str(self.count), size=VALUE_BYTES)

    def drain(self) -> None:
        """Waits until every live member has delivered every event, or until deliveries have stalled."""
        timer = StallTimer(_STALL_S)
        while True:
            histories = {name: self._history(name) for name in self._members}
            expected = len(self.published())
            published = all(len(history.published) == self._sent[name] for name, history in histories.items())
            if published and all(len(history.delivered) >= expected for history in histories.values()):
                return
            if timer.has_stalled(sum(len(history.delivered) for history in histories.values())):
                return
            time.sleep(0.2)

    def published(self) -> list[Entry]:
        """Returns the events that live members must deliver.

        An event of a killed member is among them only if it reached another member.
        """
        own = [entry for name in self._members for entry in self._history(name).published]
        if len(self._members) == len(self._names):
            return own
        labels = {entry.label for entry in own}
        others = {e.label: e for stream in self.streams().values() for e in stream if e.label not in labels}
        return [*own, *others.values()]

    def streams(self) -> dict[str, list[Entry]]:
        """Returns the deliveries of each live member."""
        return {name: self._history(name).delivered for name in self._members}

    def violations(self) -> list[str]:
        """Returns the violations of an edge group's guarantees."""
        return [text for found in check(self.published(), self.streams()).values() for text in found]


def longest_gap_ms(streams: Mapping[str, Sequence[Entry]], start: float, end: float) -> float:
    """Returns the longest time without a delivery at any member, among the gaps that overlap a window."""
    longest = 0.0
    for stream in streams.values():
        times = np.array([entry.time for entry in stream])
        before, after = times[times <= start][-1:], times[times >= end][:1]
        inside = times[(start < times) & (times < end)]
        edges = [before if len(before) else [start], inside, after if len(after) else [end]]
        longest = max(longest, float(np.diff(np.concatenate(edges)).max()))
    return 1000 * longest


@contextmanager
def _group(members: int, rate: float) -> Iterator[tuple[Cluster, GroupLoad]]:
    with Processes(MEMBER_PROGRAM) as processes:
        cluster = Cluster(processes, status_s=1)
        cluster.start(f"m{number:03}" for number in range(members))
        cluster.until_connected()
        cluster.set_faults(loss=LOSS)
        yield cluster, GroupLoad(cluster.members, cluster.history, rate)


def edge_steady(members: int, rate: float, warm_s: float, seconds: float) -> Steady:
    """Measures an edge group that loses a tenth of its datagrams."""
    with _group(members, rate) as (cluster, load):
        processes = list(cluster.members.values())
        return _steady("edge group", processes, load, lambda p: p.status["datagrams"]["bytes_sent"], (warm_s, seconds))


def nats_steady(members: int, rate: float, warm_s: float, seconds: float) -> Steady:
    """Measures as many NATS clients on the same load. They use TCP on loopback and lose nothing."""
    with NatsServer() as server, Processes("totalorder.bench.edge.nats_client") as processes:
        paths = {f"m{number:03}": processes.folder / f"{number}.history" for number in range(members)}
        histories = {name: HistoryReader(path) for name, path in paths.items()}
        clients = {name: processes.start(name, "client", url=server.url, history=str(paths[name])) for name in paths}
        processes.until(lambda: all(p.status for p in clients.values()), what="Starting clients", timeout_s=TIMEOUT_S)
        load = GroupLoad(clients, lambda name: histories[name].read(), rate)
        return _steady("NATS", list(clients.values()), load, lambda p: p.status["bytes"], (warm_s, seconds))


def _steady(
    system: str,
    processes: Sequence[Process],
    load: GroupLoad,
    traffic: Callable[[Process], int],
    times: tuple[float, float],
) -> Steady:
    warm_s, seconds = times
    load.run(warm_s)
    meter, first, bytes_before = CpuMeter(p.pid for p in processes), load.count, sum(map(traffic, processes))
    load.run(seconds)
    (cores, other_cores), sent = meter.cores(), sum(map(traffic, processes)) - bytes_before
    load_average = os.getloadavg()[0]
    load.drain()
    began = {entry.label: entry.time for entry in load.published() if int(entry.label) > first}
    measured = [e for stream in load.streams().values() for e in first_deliveries(stream) if e.label in began]
    p50, p99 = percentiles_ms([entry.time - began[entry.label] for entry in measured] or [np.nan])
    expected = (load.count - first) * len(processes)
    return Steady(
        system=system,
        members=len(processes),
        deliveries=len(measured),
        p50_ms=p50,
        p99_ms=p99,
        late=sum(entry.late for entry in measured),
        missing=expected - len(measured),
        bytes_per_delivery=sent / expected,
        cores=cores,
        other_cores=other_cores,
        load_average=load_average,
        violations=load.violations(),
    )


def kills(members: int, rate: float, warm_s: float, window_s: float, count: int) -> Kills:
    """Alternates windows without a kill and windows that start with one. Each victim has just published."""
    with _group(members, rate) as (cluster, load):
        load.run(warm_s)
        names, calm, disturbed = list(cluster.members), [], []
        meter = CpuMeter(cluster.members[name].pid for name in names[count:])
        for victim in names[:count]:
            calm.append(load.run(window_s))
            load.publish(victim)
            start, _ = load.run(1 / rate)
            cluster.members.pop(victim).kill()  # `Cluster.kill` waits for the exit, which would pause the load.
            disturbed.append((start, load.run(window_s - 1 / rate)[1]))
        _, other_cores = meter.cores()
        load.drain()
        streams = load.streams()
        return Kills(
            members=members,
            without_ms=[longest_gap_ms(streams, *window) for window in calm],
            with_ms=[longest_gap_ms(streams, *window) for window in disturbed],
            other_cores=other_cores,
            violations=load.violations(),
        )


def memory(members: int, rate: float, tenth_s: float) -> MemberMemory:
    """Follows the members' memory. Their journals keep all events of the run, as they do by default."""
    with _group(members, rate) as (cluster, load):
        sizes = []
        for _ in range(10):
            load.run(tenth_s)
            sizes.append(max(resident_mb(process.pid) for process in cluster.members.values()))
        load.drain()
        return MemberMemory(members=members, events=load.count, resident_mb=sizes, violations=load.violations())
