"""Runs one peer's trial: starts its subscriber and producer processes, then measures a cold backlog and a live tail."""

import time
from collections.abc import Collection, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import asdict, dataclass

import numpy as np

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.nats_server import NatsServer
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.stamps import Assemblers, StampsConsumer
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.peers.judge import Figures, Heard, judge
from totalorder.bench.peers.kafka import domain_of, kafka_topics
from totalorder.bench.peers.load import CLOCKS_MS, Load, subscriptions
from totalorder.kafka.kafka_python.clients import kafka_errors
from totalorder.local.processes import Process, Processes, StallTimer

_WORKER = "totalorder.bench.peers.worker"
_READY_TIMEOUT_S = 150.0
_PUBLISH_TIMEOUT_S = 120.0
_STAMPS_TIMEOUT_S = 240.0
_DELIVERY_TIMEOUT_S = 240.0
_STALL_S = 15.0
"""After this long without a delivery, the missing events are counted as lost."""
_END_TIMEOUT_S = 60.0
_HEAD_START_S = 0.5


@dataclass(frozen=True, kw_only=True)
class Peer:
    """One way to order events. `producers_changed` names what producers must change, or is "" if nothing."""

    name: str
    label: str
    kind: str
    wait_ms: int = 0
    live: bool = False
    producers_changed: str = ""


@dataclass(frozen=True, kw_only=True)
class PeersPlan:
    """The size of a run: events in the backlog, rate and duration of the live tail, and subset subscribers."""

    backlog: int
    rate: float
    warm_s: float
    live_s: float
    subsets: int

    @property
    def loads(self) -> Mapping[str, Load]:
        """The load of each scenario."""
        live = Load(first=self.backlog, count=round(self.rate * (self.warm_s + self.live_s)), rate=self.rate)
        return {"backlog": Load(first=0, count=self.backlog, rate=0), "live": live}


@dataclass(frozen=True, kw_only=True)
class PeerResult:
    """A peer's results. `stamping_s` is the time from the backlog's last event until the sequencer had stamped all."""

    backlog: Figures
    live: Figures
    stamping_s: float


def measure(peer: Peer, plan: PeersPlan, servers: str) -> PeerResult:
    """Runs one peer and stops all of its processes, also on failure.

    Undelivered events are counted as lost. Raises totalorder.Error if a process dies or a step times out.
    """
    with ExitStack() as stack:
        address = stack.enter_context(NatsServer()).url if peer.kind == "nats" else servers
        run = _PeerTrial(peer, plan, address, stack.enter_context(Processes(_WORKER)))
        run.prepare()
        backlog = run.backlog()
        live = run.live()
        run.end()
    return PeerResult(backlog=backlog, live=live, stamping_s=run.stamping_s)


class _PeerTrial:
    """The phases of a trial, in calling order."""

    stamping_s = 0.0

    def __init__(self, peer: Peer, plan: PeersPlan, address: str, processes: Processes) -> None:
        self._peer, self._plan, self._address, self._processes = peer, plan, address, processes
        self._prefix = f"{peer.name}."
        self._topics = subscriptions(plan.subsets)

    def prepare(self) -> None:
        """Creates the topics, starts the sequencer and the workers, and waits until all are ready."""
        names = kafka_topics(self._prefix, single=self._peer.kind == "single")
        if self._peer.kind != "nats":
            create_topics(self._address, names)
        if self._peer.kind == "totalorder":
            self._print_progress("starting the sequencer on Spark")
            deployment = Deployment(self._address, self._processes, names, 1, domain_of(self._prefix))
            deployment.start_job("--trigger-ms", "auto")
        self._print_progress("starting subscribers and producers")
        common = {"kind": self._peer.kind, "address": self._address, "prefix": self._prefix}
        self._subscribers = {
            name: self._processes.start(
                name,
                "subscribe",
                **common,
                id=name,
                topics=sorted(topics),
                wait_ms=self._peer.wait_ms,
                live=self._peer.live,
            )
            for name, topics in self._topics.items()
        }
        self._producers = [
            self._processes.start(f"producer-{number}", "publish", **common, producer=number)
            for number in range(len(CLOCKS_MS))
        ]
        self._await_all([*self._subscribers.values(), *self._producers], "ready", _READY_TIMEOUT_S)

    def backlog(self) -> Figures:
        """Publishes all events before the subscribers start reading."""
        load = self._plan.loads["backlog"]
        self._print_progress(f"backlog of {load.count:,} events")
        self._publish("backlog", time.time())
        if self._peer.kind == "totalorder":
            self._await_stamps(load.count)
        start_us = time.time_ns() // 1_000
        self._begin("backlog")
        self._await_deliveries("backlog")
        self._begin("live")
        return self._judge("backlog", start_us=start_us, measured_from_us=0)

    def live(self) -> Figures:
        """Publishes events while the subscribers are reading."""
        plan = self._plan
        self._print_progress(f"live tail, {plan.rate:g} events/s for {plan.warm_s + plan.live_s:g} s")
        start_s = time.time() + _HEAD_START_S
        self._publish("live", start_s)
        self._await_deliveries("live")
        self._send_all(self._subscribers.values(), end=True)
        measured_from_us = round((start_s + plan.warm_s) * 1e6)
        return self._judge("live", start_us=round(start_s * 1e6), measured_from_us=measured_from_us)

    def end(self) -> None:
        """Stops all processes gracefully."""
        ending = [*self._subscribers.values(), *self._producers]
        self._send_all(ending, stop=True)
        self._processes.dismiss(ending, timeout_s=_END_TIMEOUT_S)
        for sequencer in list(self._processes.running):
            sequencer.terminate()
            self._processes.dismiss([sequencer], timeout_s=_END_TIMEOUT_S)

    # --- steps --------------------------------------------------------------------------------------------------------

    def _print_progress(self, text: str) -> None:
        progress(f"{self._peer.name}: {text}")

    def _publish(self, scene: str, start_s: float) -> None:
        load = self._plan.loads[scene]
        self._send_all(self._producers, scene=scene, load=asdict(load), start=start_s)
        duration_s = load.count / load.rate if load.rate else 0.0
        self._await_all(self._producers, f"{scene}-published", duration_s + _PUBLISH_TIMEOUT_S)

    def _begin(self, scene: str) -> None:
        for name, subscriber in self._subscribers.items():
            subscriber.send(scene=scene, path=self._path(name, scene))

    def _await_stamps(self, count: int) -> None:
        start_s, domain = time.monotonic(), domain_of(self._prefix)
        assemblers, sizes = Assemblers(domain), {}
        with kafka_errors(self._address), StampsConsumer(self._address, domain) as consumer:

            def done() -> bool:  # A batch that was written twice counts once.
                for _, batch in assemblers.add(consumer.poll()):
                    sizes[batch.partition, batch.batch] = len(batch.rows)
                return sum(sizes.values()) >= count

            self._processes.until(done, what="Stamping", timeout_s=_STAMPS_TIMEOUT_S)
        self.stamping_s = time.monotonic() - start_s

    def _await_deliveries(self, scene: str) -> None:
        """Waits until all events are delivered or the deliveries stall."""
        load = self._plan.loads[scene]
        wanted = {name: len(load.expected(topics)) for name, topics in self._topics.items()}
        stall_timer = StallTimer(_STALL_S)

        def done() -> bool:
            counts = {name: each.status.get(scene, 0) for name, each in self._subscribers.items()}
            return stall_timer.has_stalled(sum(counts.values())) or all(counts[name] >= wanted[name] for name in wanted)

        self._processes.until(done, what="Delivering", timeout_s=_DELIVERY_TIMEOUT_S)

    def _judge(self, scene: str, *, start_us: int, measured_from_us: int) -> Figures:
        """Waits for the subscribers' delivery logs and evaluates them."""
        self._await_all(self._subscribers.values(), f"{scene}-received", _END_TIMEOUT_S)
        load = self._plan.loads[scene]
        heard = {
            name: Heard(
                rows=np.load(self._path(name, scene)),
                expected=load.expected(self._topics[name]),
                received_bytes=subscriber.status[f"{scene}-received"],
            )
            for name, subscriber in self._subscribers.items()
        }
        return judge(heard, start_us=start_us, measured_from_us=measured_from_us)

    def _path(self, name: str, scene: str) -> str:
        return str(self._processes.folder / f"{name}-{scene}.npy")

    def _send_all(self, processes: Iterable[Process], **message: object) -> None:
        for process in processes:
            process.send(**message)

    def _await_all(self, processes: Collection[Process], status: str, timeout_s: float) -> None:
        what = f"{self._peer.name}: waiting for {status}"
        self._processes.until_reported(processes, status, what=what, timeout_s=timeout_s)
