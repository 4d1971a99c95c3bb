"""`totalorder bench federation`: compares readers at one of three sites within each phase of the load.

The near site has its own broker. The two far sites are two domains on a second broker. The readers run together through
proxies with the paper's delays, 100 ± 10 ms between sites and 10 ± 2 ms within one, and must agree on the order. For
the latency, standby samplers replace the jobs, because two cores cannot carry three.
"""

import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import Any

import numpy as np

from totalorder.bench.harness.lifecycle import wait_until
from totalorder.bench.harness.outcome import Outcome, Request, Table, cell, progress
from totalorder.config import Settings
from totalorder.demo.sites.deployment import TIMEOUT_S, Deployment, deployed, topic_of
from totalorder.demo.sites.proxy import FAR
from totalorder.sites.federation import Federation
from totalorder.sites.session.client import KafkaSiteClient

_NEAR, _FAR = "near", ("far1", "far2")
_ALL = (_NEAR, *_FAR)
_VALUE = "x" * 100
_LIVE = {"kind": "federation", "live": True, "client": "confluent"}
_READERS: Mapping[str, tuple[str, dict[str, Any]]] = {
    "domain": ("One site, without a federation", _LIVE | {"kind": "domain", "sites": [_NEAR]}),
    "one": ("One site of the federation", _LIVE | {"sites": [_NEAR]}),
    "live": ("Three sites", _LIVE | {"sites": _ALL}),
    "python": ("Three sites, with kafka-python", _LIVE | {"sites": _ALL, "client": "kafka-python"}),
    "stamps": ("Three sites, by stamps", _LIVE | {"sites": _ALL, "live": False}),
    "plain": ("Three sites, plain consumers", {"kind": "plain", "sites": _ALL}),
}


class _Load:
    """Publishes phases of events, and measures the readers in each."""

    def __init__(self, deployment: Deployment) -> None:
        self._deployment, self._views = deployment, {name: deployment.view(_NEAR) for name in _READERS}
        self._readers = deployment.start_readers(
            {name: spec | {"federation": self._views[name].path, "home": _NEAR} for name, (_, spec) in _READERS.items()}
        )
        self._counts = dict.fromkeys(_READERS, 0)
        self.agree = True

    def _far_bytes(self) -> dict[str, int]:
        return {name: sum(view.links[site].bytes for site in _FAR) for name, view in self._views.items()}

    def drop(self, name: str) -> None:
        """Ends a reader."""
        self._deployment.processes.crash(self._readers.pop(name))

    def run(self, sites: Sequence[str], rate: int, seconds: float) -> dict[str, dict[str, float]]:
        """Publishes at `sites` in turn. Returns each reader's latencies, and its bytes on far links per far event."""
        events = [(at / rate, sites[at % len(sites)], _VALUE) for at in range(round(rate * seconds))]
        for name, (_, spec) in _READERS.items():
            self._counts[name] += sum(site in spec["sites"] for _, site, _ in events)
        before, producer = self._far_bytes(), self._deployment.publish(events)
        received = self._deployment.collect(self._readers, self._counts)
        after, far = self._far_bytes(), max(1, sum(site in _FAR for _, site, _ in events))
        self._deployment.processes.crash(producer)
        orders = {name: [number for number, _ in found] for name, found in received.items()}
        near = [number for number in orders["live"] if events[number][1] == _NEAR]
        self.agree &= all(orders[name] == orders["live"] for name in ("python", "stamps") if name in orders)
        self.agree &= near == orders["one"] == orders["domain"]
        return {
            name: {
                "p50_ms": float(np.percentile([ms for _, ms in found], 50)),
                "p99_ms": float(np.percentile([ms for _, ms in found], 99)),
                "far_bytes": (after[name] - before[name]) / far,
            }
            for name, found in received.items()
            if found
        }


def _stamping_rate(deployment: Deployment, sites: Sequence[str], events: int) -> float:
    """Publishes a burst at each site at once, and returns the events per second until all are stamped."""
    from confluent_kafka import Producer

    federation = Federation.load(deployment.direct)

    def stamped(site: str) -> int:
        with closing(KafkaSiteClient(federation.site(site))) as client:
            return client.locate(frozenset([topic_of(site)]), "now")

    ends = {site: stamped(site) + events for site in sites}
    servers = deployment.brokers[sites[0]].bootstrap_servers
    producer = Producer({"bootstrap.servers": servers, "queue.buffering.max.messages": events * len(sites)})
    began, value = time.monotonic(), _VALUE.encode()
    for _ in range(events):
        for site in sites:
            producer.produce(topic_of(site), value)
    producer.flush(TIMEOUT_S)
    for site, end in ends.items():
        wait_until(lambda: stamped(site) >= end, f"Stamping at {site}", TIMEOUT_S, check=deployment.processes.check)  # noqa: B023
    return events * len(sites) / (time.monotonic() - began)


def run(request: Request) -> Outcome:
    """Measures latency with busy and with idle far sites, the traffic to them, and the rate of one and two domains."""
    rate, seconds, burst = request.size.pick(
        smoke=(50, 2.0, 1_000), quick=(1_000, 10.0, 200_000), full=(1_000, 30.0, 1_000_000)
    )
    low_rate, phases = max(rate // 10, 10), {}
    with deployed([[_NEAR], _FAR], progress) as deployment:
        progress("Measuring the stamping rate")
        _, one, two = (_stamping_rate(deployment, _FAR[:count], burst) for count in (1, 1, 2))
        progress("Measuring the traffic")
        load = _Load(deployment)
        load.run(_ALL, low_rate, seconds / 4)
        phases["full"] = load.run(_FAR, rate, seconds)
        progress("Measuring the latency, with samplers instead of jobs")
        load.drop("stamps")
        load.run(_ALL, low_rate, seconds / 4)
        deployment.replace_jobs_with_samplers()
        load.run(_ALL, low_rate, seconds / 4)
        phases["busy"] = load.run(_ALL, low_rate, seconds)
        phases["idle"] = load.run([_NEAR], low_rate // 3, seconds)
    data = {"phases": phases, "ratios": _ratios(phases), "stamped_per_s": [one, two]}
    stamped = Table(
        title="Events stamped per second", columns=["One domain", "Two"], rows=[[cell(one, 0), cell(two, 0)]]
    )
    tables = [_latencies(phases), _summary(_ratios(phases), rate), stamped]
    return Outcome(data=data, tables=tables, broken=[] if load.agree else ["the readers' orders differ"])


def _ratios(phases: Mapping[str, Any]) -> dict[str, float]:
    busy, idle, full = phases["busy"], phases["idle"], phases["full"]
    wait_ms = FAR.mean_ms + Settings.model_fields["heartbeat_ms"].default / 2
    return {
        "one_site": busy["one"]["p50_ms"] / busy["domain"]["p50_ms"],
        "busy": busy["live"]["p50_ms"] / (wait_ms + busy["domain"]["p50_ms"]),
        "idle": idle["live"]["p50_ms"] / (wait_ms + idle["domain"]["p50_ms"]),
        "live_bytes": full["live"]["far_bytes"] - full["plain"]["far_bytes"],
        "stamps_bytes": full["stamps"]["far_bytes"] - full["plain"]["far_bytes"],
    }


def _latencies(phases: Mapping[str, Any]) -> Table:
    shown = phases["busy"], phases["idle"]
    rows = [
        [_READERS[name][0], *(f"{phase[name]['p50_ms']:,.0f} / {phase[name]['p99_ms']:,.0f}" for phase in shown)]
        for name in phases["busy"]
    ]
    columns = ["Reader", "Far sites busy", "Far sites idle"]
    return Table(title="Live latency at the near site, p50 / p99 in ms", columns=columns, rows=rows)


def _summary(ratios: Mapping[str, float], rate: int) -> Table:
    rows = [
        ["Latency of one site, in a federation / alone", f"{ratios['one_site']:.2f}"],
        ["Live latency / (far link + half a heartbeat + one site)", f"{ratios['busy']:.2f}"],
        ["The same with idle far sites", f"{ratios['idle']:.2f}"],
        [f"Bytes per far event beyond a plain consumer's at {rate:,} events/s, live", f"{ratios['live_bytes']:,.0f}"],
        ["The same by stamps", f"{ratios['stamps_bytes']:,.0f}"],
    ]
    return Table(title="Cost of the far sites", columns=["Figure", "Value"], rows=rows)
