"""Twenty relay processes with mutual TLS on real Kafka and Spark, killed, suspended and replaced at random."""

import json
import random
import signal
import threading
from contextlib import ExitStack

import pytest
from harness.spark_process import SequencerProcess
from relay_mesh.certificates import Authority
from relay_mesh.processes import BOUND_S, Follower, RelayProcess
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients as kafka_clients

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(1500)]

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

    def follow(self, topics=None):
        """Starts a client that may use any live relay, and reads from the start of the test."""
        topics = topics or self.rng.sample(self._topics, self.rng.randint(2, len(self._topics)))
        urls = [relay.url for relay in self.live()]
        self.followers.append(Follower(topics, self.rng.choice([None, 50]), urls, self._start))
        self._stack.callback(self.followers[-1].close)

    def readers(self):
        """Returns the relays that read each topic from Kafka."""
        trees = {relay: relay.status()["trees"] for relay in self.live()}
        return [[r for r in trees if trees[r].get(topic, {}).get("reads_kafka")] for topic in self._topics]

    def wait_for_progress(self):
        """Waits until every client has received an event that no client has now."""
        g = max((follower.events[-1].g for follower in self.followers if follower.events), default=0)
        self.wait(lambda follower: follower.events and follower.events[-1].g > g, "all clients move on")

    def wait(self, condition, what):
        wait_until(lambda: all(f.failure or condition(f) for f in self.followers), what, bound_s=BOUND_S)
        assert [follower.failure for follower in self.followers if follower.failure] == []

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


def test_every_client_gets_the_order_while_relays_fail(broker, new_topic, unique_name, tmp_path):
    topics = [new_topic(stem, partitions=2) for stem in ("orders", "payments", "refunds", "idle")]
    domain, servers, tls = unique_name("mesh"), broker.bootstrap_servers, Authority(tmp_path).issue()
    place = {"domain": domain, "bootstrap_servers": servers}
    flags = ["--domain", domain, "--bootstrap-servers", servers, "--topics", ",".join(topics)]
    flags += ["--peer-cert", tls["cert"], "--peer-ca", tls["ca"]]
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

        def each_topic_is_read_once():
            return all(len(readers) == 1 for readers in cluster.readers())

        cluster.wait_for_progress()
        wait_until(each_topic_is_read_once, "one root for each topic", bound_s=BOUND_S)
        for fault in cluster.rng.sample(FAULTS, len(FAULTS)):
            cluster.inject(fault)
        wait_until(each_topic_is_read_once, "one root for each topic again", bound_s=BOUND_S)
        publisher.close()

        order = []
        while len(order) < len(publisher.sent):
            batch = reader.poll_batch(10_000, BOUND_S)
            assert batch, "the job has stopped"
            order += batch
        expected = {
            follower: facts(
                event
                for event in order
                if event.topic in follower.topics and json.loads(event.value)["amount"] > (follower.above or -1)
            )
            for follower in cluster.followers
        }
        cluster.wait(lambda follower: len(follower.events) >= len(expected[follower]), "all clients reach the end")
        assert len(cluster.live()) == RELAYS
    for follower in cluster.followers:
        assert facts(follower.events) == expected[follower]
    assert any(len(follower.relays) > 1 for follower in cluster.followers)
    assert [relay.log.name for relay in cluster.relays if "Traceback" in relay.log.read_text()] == []
