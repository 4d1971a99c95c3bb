"""Two sites on one real broker, an export at the first, and a link to the second that can be delayed and cut."""

from contextlib import ExitStack, closing, contextmanager

import pytest
from confluent_kafka import Producer
from harness.thread_sequencer import ThreadSequencer

import totalorder as to
from ordered_topics.shop import BOUND_S, Running
from totalorder.cli.app import main
from totalorder.demo.sites.proxy import Delay, DelayingProxy
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.kafka.kafka_python.topic_creation import NewTopic
from totalorder.kafka.producing.inspector import TopicInspector


class TwoSites(ExitStack):
    """The domain of `eu` also reads the ordered topic."""

    def __init__(self, broker, name, folder, delay_ms=0):
        super().__init__()
        self.servers, self.path, self.ordered = broker.bootstrap_servers, str(folder / "sites.toml"), f"{name}.ordered"
        self.topics, self.jobs = {site: f"{name}-{site}-payments" for site in ("eu", "us")}, {}
        self.link = self.enter_context(closing(DelayingProxy(broker.port, Delay(delay_ms, 0))))
        self.inspector = self.enter_context(closing(TopicInspector(self.servers, {})))
        self.inspector.create(NewTopic(name=self.ordered, partitions=1, configs={}))

        lines = ['name = "bank"']
        for rank, (site, topic) in enumerate(self.topics.items()):
            self.inspector.create(NewTopic(name=topic, partitions=2, configs={}))
            read, servers = ([topic], self.link.bootstrap_servers) if rank else ([topic, self.ordered], self.servers)
            self.jobs[site] = self.enter_context(ThreadSequencer(self.servers, f"{name}-{site}", read, partitions=1))
            self.jobs[site].wait_for_slice_log()
            lines += [f"[sites.{site}]", f"{rank = }", f'domain = "{name}-{site}"', f'bootstrap_servers = "{servers}"']
        (folder / "sites.toml").write_text("\n".join(lines))
        with pytest.raises(SystemExit) as end:
            main(["sites", "join", "--federation", self.path, "--timeout", str(BOUND_S)])
        assert not end.value.code

        self.producer, self.count = Producer({"bootstrap.servers": self.servers, "linger.ms": 1_000}), 0

    def publish(self, *sites):
        """Write an event at each of these sites, in one slice for each site. Their values count from 1."""
        for site in sites:
            self.count += 1
            self.producer.produce(self.topics[site], b"%d" % self.count, partition=0)
        assert self.producer.flush(BOUND_S) == 0

    def settings(self, **given):
        own = {"id": "bank-eu", "to": self.ordered, "home": "eu", "standby": True, "federation": self.path}
        own |= {"topics": [f"{site}/{topic}" for site, topic in self.topics.items()], "bootstrap_servers": self.servers}
        return ExportSettings(**own | given)

    @contextmanager
    def exporting(self, start=None, *, state="ok", **given):
        """Run an export in a thread during the block, which begins when it has this state."""
        running = Running(Export(self.settings(**given), start))
        try:
            running.wait(lambda: running.export.state == state, f"the export is {state}")
            yield running
        finally:
            running.export.stop()
            running.join()

    def service(self, **settings):
        where = {"domain": self.jobs["eu"].domain, "bootstrap_servers": self.servers, "initial": "earliest"}
        return to.Subscriber([self.ordered], id="ledger", export="bank-eu", live=True, **where, **settings)
