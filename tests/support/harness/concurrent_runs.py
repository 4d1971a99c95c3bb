"""Runs concurrent handlers on every kind of source in memory, with threads or with tasks."""

import asyncio
import inspect
import time
from types import SimpleNamespace

from federations.network import Network, SimLinks
from live_delivery.domain import LiveSimulation
from sim.audits import DuckAuditor, ask_all, rows_of
from sim.lineage import lineage_of
from sim.small_domain import Simulation
from waiting import BOUND_S

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sinks.decode import SCHEMAS
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin
from totalorder.subscriber.handlers.host import run_blocking

SOURCES = ("stamped", "live", "pattern", "federation", "live federation")


def number(event):
    """Return the index of an event in the order. Events alternate between the topics a and b."""
    return 2 * (int(event.value) - 1) + "ab".index(event.topic)


class System:
    """A domain or federation with the subscriber id "s". Handlers are coroutines, which suspend only in `until`."""

    def __init__(self, monkeypatch, source="stamped", *, is_async=False):
        self.is_async, self.count, self.sim, self.subscriber, self.store = is_async, 0, None, None, None
        self._settings = {"id": "s", "live": "live" in source}
        if "federation" in source:
            self._network = network = Network()
            self._sites = dict(zip("ab", network.sites.values(), strict=False))
            brokers = [Simulation() for _ in self._sites]
            for site, broker in zip(self._sites.values(), brokers, strict=True):
                site.transport = broker.transport()
            monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(network, live=live))
            FederationAdmin(network.federation, SimLinks(network), timeout_s=5).join(lambda site: None)
            topics = [f"{site.name}/{topic}" for topic, site in self._sites.items()]
            self._settings |= {"topics": topics, "federation": network.federation}
        else:
            self.sim = LiveSimulation()
            brokers = [self.sim]
            self._settings |= {"pattern": "[ab]"} if source == "pattern" else {"topics": ["a", "b"]}
        self._brokers = [broker.kafka for broker in brokers]
        for kafka in self._brokers:
            kafka.create("parked", 1)
            kafka.policies["parked"] = "compact"

    def open(self, kind=to.Subscriber, **settings):
        if self.sim is not None:
            settings = self.sim.settings("s", None) | {"live_transport": self.sim.transport()} | settings
        return kind(**self._settings | {"positions": self.store} | settings)

    def start(self, count, store=None):
        """Subscribe, and publish events."""
        self.store = store
        self.open().close()
        self.publish(count)
        return self

    def publish(self, count, key=None):
        for self.count in range(self.count + 1, self.count + count + 1):  # noqa: B020
            topic = "ba"[self.count % 2]
            if self.sim is None:
                self._sites[topic].publish(topic)
                for _ in range(10):
                    self._network.step()
            else:
                self.sim.write(topic, str((self.count + 1) // 2), time_ms=self.count, key=key)
        if self.sim is not None:
            self.sim.tick(0.1)

    async def until(self, condition):
        """Wait in a handler. The timeout is no Exception, so that `run` neither retries nor parks the event."""
        deadline = time.monotonic() + BOUND_S
        while not condition():
            if time.monotonic() > deadline:
                raise SystemExit(f"not within {BOUND_S:g} s: {inspect.getsource(condition)}")
            await asyncio.sleep(0.001) if self.is_async else time.sleep(0.001)

    def run(self, handle, settings=None, *, drain=True, **options):
        """Run one process. By default it has 4 workers, and ends after the published events, each with its own key."""
        options = {"concurrency": 4, "keys": lambda event: [number(event)]} | options

        async def main():
            async with self.open(to.AsyncSubscriber, **settings or {}) as subscriber:
                self.subscriber = subscriber
                if drain:
                    subscriber.stop(drain=True)
                await asyncio.wait_for(subscriber.run(handle, **options), 2 * BOUND_S)

        if self.is_async:
            return asyncio.run(main())
        with self.open(**settings or {}) as self.subscriber:
            if drain:
                self.subscriber.stop(drain=True)
            return self.subscriber.run(lambda *arguments: run_blocking(handle(*arguments)), **options)

    @property
    def owned(self):
        """The running process's Subscriber."""
        return self.subscriber._started if self.is_async else self.subscriber

    def rest(self, **settings):
        """Return the events that the next process receives, without acknowledging them."""
        with self.open(**settings) as subscriber:
            subscriber.stop(drain=True)
            return list(subscriber)

    @property
    def parked(self):
        """The number of dead-letter records that are not deleted."""
        newest = {r.key: r.value for kafka in self._brokers for r in kafka.ever(Partition("parked", 0))}
        return sum(value is not None for value in newest.values())

    def check_audits(self):
        """Assert that no audit of the domain is violated."""
        check_audits(self.sim.kafka, "d", self.sim.sequencer.domain.stamps_partitions)


def check_audits(kafka, domain, stamps_partitions):
    """Build the lineage tables with the product's writer, and run every audit. `kafka` reads like a SimKafka."""
    about = SimpleNamespace(name=domain, stamps_partitions=stamps_partitions)
    tables = lineage_of(SimpleNamespace(kafka=kafka, domain=about, names=DomainTopics(domain=domain), seed=0))
    with DuckAuditor({name: tables.rows(name) for name in SCHEMAS}) as auditor:
        results = {each.audit.name: each for each in ask_all(auditor)}
    assert not {name: rows_of(each)[:3] for name, each in results.items() if each.verdict == "violated"}
    assert {results[name].verdict for name in ("gaps", "duplicates", "subscribed")} == {"holds"}
