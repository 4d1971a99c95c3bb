"""Live relay processes on a real broker. The job's stamps are held back, so only live delivery can bring an event."""

import time
from contextlib import ExitStack
from itertools import count

import pytest
from harness.thread_sequencer import ThreadSequencer
from kafka import TopicPartition
from relay_mesh.processes import BOUND_S, RelayProcess
from relay_server.browser import browser, page
from relay_server.running import RunningRelay, take
from waiting import wait_until

import totalorder as to
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.relay.server.kafka import KafkaFeed

__all__ = ["browser", "page"]
pytestmark = [pytest.mark.broker, pytest.mark.slow, pytest.mark.timeout(600)]

READ = """async ([relays, topics, start]) => {
  const { read } = await import("./client.js");
  window.values = [];
  window.stream = read(relays, { topics, start, live: true, shuffle: false });
  (async () => {
    for await (const event of stream) values.push(event.value);
  })().catch((error) => (window.failure = error.message));
}"""


class Shop:
    """A domain of two topics. Its events have the values 0, 1, 2, ... and timestamps that are out of order."""

    def __init__(self, stack, broker, new_topic, unique_name):
        self.topics = [new_topic(stem, partitions=2) for stem in ("orders", "payments")]
        self.domain, self.servers = unique_name("live"), broker.bootstrap_servers
        self.job = stack.enter_context(ThreadSequencer(self.servers, self.domain, self.topics))
        stack.callback(self.job.stamping.set)
        self._producer, self._values = stack.enter_context(kafka_clients.producer(self.servers)), count()
        self.reader = stack.enter_context(self.read())
        self._now_ms = time.time_ns() // 1_000_000
        self.start = self.reader.position

    def read(self, topics=None, **settings):
        return to.Reader(topics or self.topics, domain=self.domain, bootstrap_servers=self.servers, **settings)

    def publish(self, events):
        for _ in range(events):
            value = next(self._values)
            topic, time_ms = self.topics[value % 2], self._now_ms + value * 7 % 10
            self._producer.send(topic, value=b"%d" % value, partition=value // 2 % 2, timestamp_ms=time_ms)
        self._producer.flush()


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def shop(stack, broker, new_topic, unique_name):
    return Shop(stack, broker, new_topic, unique_name)


def values(events):
    return [int(event.value) for event in events]


def test_a_browser_reads_through_live_relays_while_one_is_killed_and_has_the_stamped_order(shop, stack, page, tmp_path):
    def start(name, *flags):
        flags = ["--live", "--domain", shop.domain, "--bootstrap-servers", shop.servers, "--origin", "*", *flags]
        relay = RelayProcess(tmp_path / f"{name}.log", "--topics", ",".join(shop.topics), *flags)
        stack.callback(relay.kill)
        return relay

    def wait_for(events):
        def has_events():
            assert page.evaluate("window.failure") is None
            return page.evaluate("values.length") >= events

        wait_until(has_events, f"the browser has {events} events", bound_s=BOUND_S)

    first = start("first").wait_until_ready()
    others = [start(name, "--join", first.address) for name in ("second", "third")]
    relays = {relay.url: relay for relay in [first, *(relay.wait_until_ready() for relay in others)]}
    page.goto(f"{first.url}/v1/info")
    page.evaluate(READ, [list(relays), shop.topics, str(shop.start)])
    shop.publish(20)
    stamped = take(shop.reader, 20)
    wait_for(20)

    shop.job.stamping.clear()
    shop.publish(40)
    wait_for(60)
    assert "~" in page.evaluate("stream.position")
    relays.pop(page.evaluate("stream.status.relay")).kill()
    shop.publish(40)
    wait_for(100)

    shop.job.stamping.set()
    shop.publish(20)
    stamped += take(shop.reader, 100)
    wait_for(120)
    assert page.evaluate("values") == values(stamped) != sorted(values(stamped))
    assert page.evaluate("stream.status.relay") in relays
    assert [relay.log.name for relay in relays.values() if "Traceback" in relay.log.read_text()] == []


@pytest.mark.long
def test_readers_and_relays_accept_each_others_live_positions(shop, stack, kafka_admin):
    def start(**settings):
        relay = RunningRelay(KafkaFeed(shop.domain, bootstrap_servers=shop.servers), topics=shop.topics, **settings)
        stack.callback(relay.stop)
        return relay.url

    live, plain = start(live=True), start()
    shop.job.stamping.clear()
    with shop.read(live=True) as reader, to.RelayReader(shop.topics, relays=live, live=True) as client:
        shop.publish(10)
        direct, relayed = take(reader, 10), take(client, 10)
    assert [event.position for event in relayed] == [event.position for event in direct]
    with to.RelayReader(shop.topics, relays=live, live=True, start=direct[3].position) as client:
        assert values(take(client, 6)) == values(direct[4:])

    shop.job.stamping.set()
    stamped, position, one = take(shop.reader, 10), relayed[3].position, shop.topics[:1]
    assert values(stamped) == values(relayed)
    with to.RelayReader(one, relays=plain, start=position, until=stamped[-1].position) as client:
        assert values(client) == values(event for event in stamped[4:] if event.topic in one)

    slices = TopicPartition(shop.job.names.slices, 0)
    kafka_admin.delete_records({slices: -1})
    with shop.read(start=position) as reader, to.RelayReader(shop.topics, relays=plain, start=position) as client:
        assert values(take(reader, 6)) == values(take(client, 6)) == values(stamped[4:])
    with pytest.raises(to.EventsLost, match="no longer has the stamps or the slice"):
        to.RelayReader(one, relays=plain, start=position)
