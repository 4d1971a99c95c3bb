"""Relay processes with mutual TLS on real Kafka: three that lose a root, and twenty with random faults."""

import json
import random
import signal
import threading
from contextlib import ExitStack

import pytest
from harness.spark_process import SequencerProcess
from harness.thread_sequencer import ThreadSequencer
from relay_mesh.certificates import Authority
from relay_mesh.processes import BOUND_S, Follower, RelayProcess
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients as kafka_clients

pytestmark = pytest.mark.broker

RELAYS = 20
FAULTS = [*["kill", "kill root"] * 4, "suspend", "suspend root", "replace dead", "replace live"]


class Publisher(threading.Thread):
    def __init__(self, servers, topics):
        super().__init__(daemon=True)
        self.servers, self.topics, self.sent, self._done = servers, topics, [], threading.Event()

    def run(self):
        rng = random.Random(0)
        with kafka_clients.producer(self.servers) as producer:
            while not self._done.wait(0.5):
                for topic in rng.choices(self.topics, k=20):
                    self.sent.append(producer.send(topic, value=json.dumps({"amount": rng.randrange(100)}).encode()))
            producer.flush()

    def close(self):
        self._done.set()
        self.join(BOUND_S)


class Cluster:
    def __init__(self, stack, directory, flags, topics, start):
        self.rng, self.relays, self.followers = random.Random(1), [], []
        self._stack, self._directory, self._flags, self._topics, self._start = stack, directory, flags, topics, start

    def live(self):
        return [relay for relay in self.relays if relay.running]

    def start_relays(self, count, *flags):
        seeds = self.rng.sample(self.live(), min(2, len(self.live())))
        flags = [*self._flags, *flags, *(f"--join={seed.address}" for seed in seeds)]
        new = [RelayProcess(self._directory / f"relay-{len(self.relays) + n}.log", *flags) for n in range(count)]
        for relay in new:
            self._stack.callback(relay.kill)
        self.relays += [relay.wait_until_ready() for relay in new]

    def follow(self, topics=None, relays=None):
        """Starts a client that may use these relays or any live one, and reads from the start of the test."""
        topics = topics or self.rng.sample(self._topics, self.rng.randint(2, len(self._topics)))
        urls = [relay.url for relay in relays or self.live()]
        self.followers.append(Follower(topics, self.rng.choice([None, 50]), urls, self._start))
        self._stack.callback(self.followers[-1].close)

    def readers(self):
        """Returns the relays that read each topic from Kafka."""
        trees = {relay: relay.status()["trees"] for relay in self.live()}
        return [[r for r in trees if trees[r].get(topic, {}).get("reads_kafka")] for topic in self._topics]

    def wait_for_roots(self):
        """Waits until exactly one relay reads each topic from Kafka, and returns these relays."""
        readers = []

        def each_topic_is_read_once():
            readers[:] = self.readers()
            return all(len(relays) == 1 for relays in readers)

        wait_until(each_topic_is_read_once, "one root for each topic", bound_s=BOUND_S)
        return [relay for (relay,) in readers]

    def wait_for_progress(self):
        """Waits until every client has received an event that no client has now."""
        g = max((follower.events[-1].g for follower in self.followers if follower.events), default=0)
        self.wait(lambda follower: follower.events and follower.events[-1].g > g, "all clients move on")

    def wait(self, condition, what):
        wait_until(lambda: all(f.failure or condition(f) for f in self.followers), what, bound_s=BOUND_S)
        assert [follower.failure for follower in self.followers if follower.failure] == []

    def check_order(self, reader, count):
        """Checks that every client gets its part of the `count` events that the reader gets from Kafka."""
        order = []
        while len(order) < count:
            batch = reader.poll_batch(10_000, BOUND_S)
            assert batch, "the job has stopped"
            order += batch
        expected = {
            follower: facts(
                event
                for event in order
                if event.topic in follower.topics and json.loads(event.value)["amount"] > (follower.above or -1)
            )
            for follower in self.followers
        }
        self.wait(lambda follower: len(follower.events) >= len(expected[follower]), "all clients reach the end")
        for follower in self.followers:
            assert facts(follower.events) == expected[follower]
        assert any(len(follower.relays) > 1 for follower in self.followers)
        assert [relay.log.name for relay in self.relays if "Traceback" in relay.log.read_text()] == []

    def inject(self, fault):
        roots = [relay for readers in self.readers() for relay in readers]
        others = self.live()[1:]  # the first client knows only the first relay
        victim = self.rng.choice([relay for relay in roots if "root" in fault and relay in others] or others)
        if "suspend" in fault:
            victim.process.send_signal(signal.SIGSTOP)
            self.wait_for_progress()
            victim.process.send_signal(signal.SIGCONT)
            return
        if fault != "replace live":
            victim.kill()
        self.start_relays(1, *(["--replaces", victim.id] if "replace" in fault else []))
        self.follow()
        if fault == "replace live":
            assert victim.process.wait(BOUND_S) == 0
        self.wait_for_progress()


def facts(events):
    return [(event.g, event.topic, event.partition, event.offset, event.value) for event in events]


def relay_flags(domain, servers, topics, directory):
    tls = Authority(directory).issue()
    flags = ["--domain", domain, "--bootstrap-servers", servers, "--topics", ",".join(topics)]
    return [*flags, "--peer-cert", tls["cert"], "--peer-ca", tls["ca"]]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_client_gets_the_order_when_a_root_is_killed(broker, new_topic, unique_name, tmp_path):
    topics = [new_topic(stem, partitions=2) for stem in ("orders", "payments")]
    domain, servers = unique_name("mesh"), broker.bootstrap_servers
    with ExitStack() as stack:
        stack.enter_context(ThreadSequencer(servers, domain, topics))
        reader = stack.enter_context(to.Reader(topics, domain=domain, bootstrap_servers=servers, start="now"))
        cluster = Cluster(stack, tmp_path, relay_flags(domain, servers, topics, tmp_path), topics, reader.position)
        cluster.start_relays(1)
        cluster.start_relays(2)
        publisher = Publisher(servers, topics)
        publisher.start()
        stack.callback(publisher.close)
        for relay in cluster.relays:
            cluster.follow(topics, [relay])
        cluster.wait_for_progress()
        root = cluster.wait_for_roots()[0]
        # The root's client needs other relays to move to. The other clients stay, so their relays must recover.
        cluster.followers.pop(cluster.relays.index(root)).close()

        def has_client_at_root():
            cluster.follow(topics)
            wait_until(lambda: cluster.followers[-1].relays, "the client connects", bound_s=BOUND_S)
            return cluster.followers[-1].relays[-1] == root.url

        wait_until(has_client_at_root, "a client chooses the root", bound_s=BOUND_S)
        root.kill()
        after_kill = len(publisher.sent)
        wait_until(lambda: len(publisher.sent) > after_kill, "further events are published")
        publisher.close()
        cluster.check_order(reader, len(publisher.sent))
        cluster.wait_for_roots()


@pytest.mark.spark
@pytest.mark.long
@pytest.mark.timeout(1500)
def test_every_client_gets_the_order_while_relays_fail(broker, new_topic, unique_name, tmp_path):
    topics = [new_topic(stem, partitions=2) for stem in ("orders", "payments", "refunds", "idle")]
    domain, servers = unique_name("mesh"), broker.bootstrap_servers
    place = {"domain": domain, "bootstrap_servers": servers}
    flags = relay_flags(domain, servers, topics, tmp_path)
    with ExitStack() as stack:
        frugal = {"look_ms": 250, "trigger_ms": 500}  # leaves the CPU to the relays
        job = SequencerProcess(**place, **frugal, topics=",".join(topics), checkpoint_dir=tmp_path / "job")
        stack.enter_context(job)
        job.until_ready()
        reader = stack.enter_context(to.Reader(topics, **place, start="now"))
        cluster, publisher = Cluster(stack, tmp_path, flags, topics, reader.position), Publisher(servers, topics[:3])
        publisher.start()
        stack.callback(publisher.close)
        cluster.start_relays(1)
        cluster.follow(topics)
        cluster.wait_for_progress()
        for count in (3, 4, 4, 4, 4):
            cluster.start_relays(count)
        cluster.wait_for_progress()
        for _ in range(RELAYS):
            cluster.follow()
        cluster.wait_for_progress()
        cluster.wait_for_roots()
        for fault in cluster.rng.sample(FAULTS, len(FAULTS)):
            cluster.inject(fault)
        cluster.wait_for_roots()
        publisher.close()
        cluster.check_order(reader, len(publisher.sent))
        assert len(cluster.live()) == RELAYS
