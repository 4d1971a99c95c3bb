"""Every monitored component, with stand-ins for the running processes, so that each serves all of its metrics."""

import asyncio
import time
from collections import defaultdict
from dataclasses import fields, replace
from types import SimpleNamespace

from operations.domain import values
from prometheus_client import CollectorRegistry, generate_latest

from totalorder.cdc.replica.applier import Applier
from totalorder.export.loop import Export
from totalorder.export.monitoring import ExportMetrics
from totalorder.export.settings import ExportSettings
from totalorder.monitoring.assessment import assess
from totalorder.monitoring.domain_metrics import StatusMetrics
from totalorder.monitoring.jobs import LineageMetrics, SamplerMetrics, SequencerMetrics
from totalorder.monitoring.nodes import EdgeMetrics, RelayMetrics
from totalorder.monitoring.observation import (
    Backlog,
    Brokers,
    FederationId,
    FederationProgress,
    Frontier,
    Heartbeat,
    Observation,
    ParkedEvents,
    Subscription,
)
from totalorder.monitoring.server import registry_of
from totalorder.monitoring.subscribers import SubscriberCollector
from totalorder.subscriber.monitoring.condition import ServiceCondition
from totalorder.subscriber.monitoring.metrics import Metrics
from totalorder.subscriber.monitoring.monitor import Hold, Wait

SECRET = "hunter2"
NOW_MS = 1_800_000_000_000
SERVING = ServiceCondition("serving", "", 0)
SETTINGS = SimpleNamespace(domain="shop", bootstrap_servers="127.0.0.1:1", kafka={"ssl.key.password": SECRET})


def backlog(offset, target, age_s):
    at = ("orders", 0)
    pending = {at: target - offset} if offset < target else {}
    return Backlog(offsets={at: offset}, targets={at: target}, pending=pending, since_ms=NOW_MS - 1000 * age_s)


def subscription(name, found, **changes):
    return Subscription(id=name, generation=1, topics=("orders",), g=1, backlog=found, expires_ms=NOW_MS, **changes)


def observation(**changes):
    healthy = Observation(
        domain="shop",
        time_ms=NOW_MS,
        brokers=Brokers(up=(1,)),
        heartbeat=Heartbeat(job=(10, NOW_MS), interval_ms=200),
        frontier=Frontier(batch=1, g=1, incarnation=1, time_ms=NOW_MS),
        backlog=backlog(5, 5, 0),
        topics={"orders": 1},
        control_records=1,
    )
    return replace(healthy, **changes)


def status_metrics(size):
    subscriptions = tuple(subscription(f"service-{number}", backlog(0, number + 1, 1)) for number in range(size))
    metrics = StatusMetrics("shop")
    metrics.status = assess(observation(subscriptions=subscriptions, topics={f"t{n}": 1 for n in range(size)}))
    return metrics


def sequencer_metrics():
    job = SimpleNamespace(is_ready=True, broker_is_away=False, stands_still_s=0.0)
    metrics = SequencerMetrics(SETTINGS, job)
    figures = {
        "events": 9,
        "grants": 1,
        "rejections": 2,
        "skipped": [{"lost": "a[0] 1 to 2"}],
        "retired": [{"lost": ""}],
    }
    batch = SimpleNamespace(
        figures=figures, durations_ms={"triggerExecution": 250}, looks={"longest_ms": 30, "silent": 0}
    )
    metrics.add(batch)
    metrics.add(batch)
    return metrics, job


class _Subscriber:
    _closed = False
    _guard = SimpleNamespace(failure=None)
    _source = SimpleNamespace(name="shop", options=SimpleNamespace(id="billing"), on_tick=[], unfinished_s=lambda: 0.0)
    _source.condition = lambda: SERVING

    def metrics(self):
        hold = Hold(wait=Wait(kind="stamps"), for_s=1)
        return Metrics(**{field.name: 1 for field in fields(Metrics)} | {"hold": hold})


def _scraped(component):
    return values(generate_latest(registry_of(component)).decode())


async def _relay():
    ones = defaultdict(lambda: 1)
    status = defaultdict(lambda: 1, status="ok", clients=ones, trees={}, counters={"refused.forbidden": 1})
    metrics = RelayMetrics("shop")
    metrics.watch(SimpleNamespace(health=lambda: status, status=lambda: status), "shop")
    return await asyncio.to_thread(_scraped, metrics)


def all_metrics():
    services = [{"service": "ledger", "differing": 0, "compared": 1}]
    audit = SimpleNamespace(proven_g=1, age_s=1, violations={"gaps": 0}, failures=0, services=services)
    job = SimpleNamespace(written=SimpleNamespace(events=1), offsets={}, batch_s=1, audit=audit)
    lineage = LineageMetrics(SETTINGS, job)
    lineage._lag.value = 1, 1
    figures = SimpleNamespace(longest_period_ms=1, longest_ms=1, silent_partitions=0)
    sampler = SamplerMetrics("shop", SimpleNamespace(writer=1, sampler=SimpleNamespace(figures=lambda: figures)))
    member = {"members": [], "problems": [], "datagrams": defaultdict(int)}
    edge = EdgeMetrics("line", lambda: defaultdict(int, monotonic_s=time.monotonic(), **member))
    collector, registry, subscriber = SubscriberCollector(), CollectorRegistry(), _Subscriber()
    collector.add(subscriber)
    registry.register(collector)
    found = values(generate_latest(registry).decode()) | asyncio.run(_relay())
    applier = Applier("", "shop", id="replica", domain="shop")
    applier._source_s = 1
    found |= _scraped(applier)
    lost = StatusMetrics("shop")
    late = subscription("late", replace(backlog(5, 5, 0), lost=1), condition=SERVING)
    progress = FederationProgress(generation=1, home="eu", topics=(), saved_ms=1, complete_ms=1, read_ms={"us": 1})
    sites = {"federation_ids": (FederationId(federation="bank", id="bank-eu", progress=progress),), "slice_ms": 1}
    parked = (ParkedEvents(topic="shop.parked", id="late", events=1),)
    lost.status = assess(observation(subscriptions=(late,), heartbeat=Heartbeat(job=None), parked=parked, **sites))
    export = ExportMetrics(Export(ExportSettings(id="billing", to="out")), SubscriberCollector(), "shop")
    for component in (sequencer_metrics()[0], status_metrics(1), lost, lineage, sampler, edge, export):
        found |= _scraped(component)
    return found
