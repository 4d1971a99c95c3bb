"""A domain of two topics for tests of `totalorder topics repair`."""

import io
from contextlib import closing, redirect_stderr, redirect_stdout

import pytest
from harness.spark_job import read_log
from harness.spark_shared import settings_for

from totalorder.cli.app import main
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.monitoring.observer import DomainObserver
from totalorder.sequencer.wire.control import Skipped
from totalorder.sequencer.wire.damage import reported_ranges
from totalorder.streaming.recover import recover


class Shop:
    def __init__(self, servers, domain, folder, *, orders=None, **settings):
        """`orders` has the arguments for creating that topic."""
        self.servers, self.orders, self.payments = servers, f"{domain}-orders", f"{domain}-payments"
        with clients.admin(servers) as admin:
            admin.create_topics({self.orders: orders or {"num_partitions": 1}, self.payments: {"num_partitions": 1}})
            admin.wait_for_topics([self.orders, self.payments], timeout_ms=60_000)
        self.settings = settings_for(domain, servers, folder / "job", topics=(self.orders, self.payments), **settings)
        self.where = {"domain": domain, "bootstrap_servers": servers}

    def publish(self, topic, count, value=b"old", times_ms=None):
        """Writes each record as a batch of its own."""
        with clients.producer(self.servers) as producer:
            for time_ms in times_ms or [None] * count:
                producer.send(topic, value, timestamp_ms=time_ms).get(120)

    def repair(self, *arguments, code=0):
        """Runs the command, and returns what it prints."""
        settings, output = self.settings, io.StringIO()
        flags = ["-d", settings.domain, "-b", self.servers, "--topics", ",".join(settings.topics)]
        flags += ["--checkpoint-dir", settings.checkpoint_dir]
        with redirect_stdout(output), redirect_stderr(output), pytest.raises(SystemExit) as end:
            main(["topics", "repair", *flags, *arguments])
        assert end.value.code == code, output.getvalue()
        return output.getvalue()

    def losses_in_status(self):
        with closing(DomainObserver(KafkaProbe(self.servers, {}), self.settings.domain)) as observer:
            return [f"{each.what}. {each.remedy}" for each in observer.status().problems if each.kind == "events_lost"]

    def order(self):
        """Returns the total order: "o3" for an order, "p3" for a payment, and "3-5" for lost offsets."""
        log = read_log(self.settings)
        found = {g: f"{'o' if at[0] == self.orders else 'p'}{at[2]}" for at, (_, _, g) in log.events().items()}
        for answer in log.answers:
            if isinstance(answer, Skipped):
                for begin, end in reported_ranges(answer).values():
                    found[answer.g] = f"{begin}-{end - 1}"
        return " ".join(found[g] for g in sorted(found))

    def recover(self, *, check):
        """Recovers into another directory, and returns the settings for it."""
        settings = self.settings.model_copy(update={"checkpoint_dir": f"{self.settings.checkpoint_dir}-recovered"})
        assert recover(settings, check=check, settle_s=0.2).batch == max(read_log(settings).batches())
        return settings
