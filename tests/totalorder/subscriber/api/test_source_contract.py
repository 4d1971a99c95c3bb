"""Subscriber and Reader behave the same above every source. A relay is a source for Readers only."""

import asyncio
import sqlite3
from datetime import UTC, datetime
from itertools import product
from operator import attrgetter

import pytest
from federations.network import Network, SimLinks
from live_delivery.domain import LiveSimulation
from prometheus_client import CollectorRegistry
from relay_server.memory_feed import ORIGIN, MemoryFeed, MemoryOrder
from relay_server.running import RunningRelay
from sim.small_domain import Simulation

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.sites import consumer
from totalorder.sites.admin import FederationAdmin
from totalorder.subscriber import Metrics
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.subscriber.positions.continuity import Continuity

WAIT_S = 60
PARKED = Partition("parked", 0)


def create_dead_letters(kafka):
    kafka.create(PARKED.topic, 1)
    kafka.policies[PARKED.topic] = "compact"


class Domain:
    """A system under test. Topics are a, b and c, and the value of each event is its number within its topic."""

    name, quiet_s = "d", 3
    reader_class, async_reader_class = to.Reader, to.AsyncReader

    def __init__(self, *, live):
        self.sim, self.live, self.counts = LiveSimulation(), live, dict.fromkeys("abc", 0)

    def publish(self, topics):
        for topic in topics:
            self.counts[topic] += 1
            self.write(topic, str(self.counts[topic]))

    def write(self, topic, value):
        self.sim.write(topic, value)
        self.sim.tick(0.1)

    def names(self, topics):
        return tuple(topics)

    def settings(self):
        shared = {name: value for name, value in self.sim.settings("", None).items() if name != "id"}
        return shared | {"live": self.live, "live_transport": self.sim.transport()}

    def subscriber(self, topics="ab", kind=to.Subscriber, **settings):
        return kind(self.names(topics), **{"id": "s", **self.settings(), **settings})

    def reader(self, topics="ab", kind=None, **settings):
        return (kind or self.reader_class)(self.names(topics), **self.settings() | settings)

    def kafka_of(self, topic):
        return self.sim.kafka

    def stall(self):
        self.sim.running = self.sim.sampling = False

    def recover(self):
        self.sim.running = True


class Federation(Domain):
    """Each topic is at a site of its own."""

    name = "shop"

    def __init__(self, monkeypatch, *, live):
        self.network, self.live, self.counts = Network(), live, dict.fromkeys("abc", 0)
        self.sites = dict(zip("abc", self.network.sites.values(), strict=True))
        self.brokers = {topic: Simulation() for topic in self.sites}
        for topic, site in self.sites.items():
            site.transport = self.brokers[topic].transport()
        monkeypatch.setattr(consumer, "KafkaLinks", lambda _, *, live, **__: SimLinks(self.network, live=live))
        FederationAdmin(self.network.federation, SimLinks(self.network), timeout_s=5).join(lambda site: None)

    def write(self, topic, value):
        self.sites[topic].publish(topic)
        for _ in range(10):
            self.network.step()

    def names(self, topics):
        return tuple(sorted(f"{self.sites[topic].name}/{topic}" for topic in topics))

    def settings(self):
        return {"federation": self.network.federation, "live": self.live}

    def kafka_of(self, topic):
        return self.brokers[topic].kafka

    def stall(self):
        self.sites["b"].is_sampling = False

    def recover(self):
        self.sites["b"].is_sampling = True


class Relay(Domain):
    """If it is live, only an event of topic c gets its stamp, together with all earlier ones."""

    name, quiet_s = "shop", 0

    def __init__(self, *, live):
        self.reader_class, self.async_reader_class = to.RelayReader, to.AsyncRelayReader
        self.order, self.live, self.counts = MemoryOrder(), live, dict.fromkeys("abc", 0)
        self.relay = RunningRelay(MemoryFeed(self.order), topics=tuple("abc"), live=live, heartbeat_s=0.1)

    def write(self, topic, value):
        self.order.publish(topic, value.encode())
        if topic == "c" or not self.live:
            self.order.stamp()

    def settings(self):
        return {"relays": self.relay.url, "start": ORIGIN, "live": self.live}


SUBSCRIPTIONS = ["stamped", "live", "federation", "live federation"]
RELAYS = ["relay", "live relay"]


@pytest.fixture(params=SUBSCRIPTIONS)
def system(request, monkeypatch):
    live = "live" in request.param
    if "relay" in request.param:
        yield (made := Relay(live=live))
        made.relay.stop()
    else:
        yield Federation(monkeypatch, live=live) if "federation" in request.param else Domain(live=live)


with_relay = pytest.mark.parametrize("system", [*SUBSCRIPTIONS, *RELAYS], indirect=True)


def names(events):
    return " ".join(f"{event.topic}{int(event.value)}" for event in events)


def take(stream, count):
    return [stream.poll(WAIT_S) for _ in range(count)]


def take_batches(stream, count, most=1_000):
    events = []
    while len(events) < count:
        batch = stream.poll_batch(most, WAIT_S)
        assert isinstance(batch, to.EventBatch)
        assert 0 < len(batch) <= most
        events += batch
    return events


# --- reading ----------------------------------------------------------------------------------------------------------


@with_relay
def test_polls_batches_and_iteration_continue_one_order(system):
    system.publish("abcabba")
    with system.reader() as reader:
        events = [*take(reader, 2), next(reader), *take_batches(reader, 3, most=2)]
        assert names(events) == "a1 b1 a2 b2 b3 a3"
        assert (reader.poll(system.quiet_s), len(reader.poll_batch())) == (None, 0)
        reader.stop()
        assert (reader.stopped, list(reader)) == (True, [])
    reader.close()
    with pytest.raises(to.Error, match="closed"):
        reader.poll()


@with_relay
def test_filters_and_payloads_apply_to_polls_and_batches(system):
    system.publish("abab")
    with system.reader(where="_topic = 'b'", deserializer=attrgetter("topic")) as reader:
        events = [*take(reader, 1), *take_batches(reader, 1)]
    assert (names(events), [event.payload for event in events]) == ("b1 b2", ["b", "b"])


@with_relay
def test_a_reader_resumes_at_its_position(system):
    system.publish("ab")
    with system.reader() as reader:
        take(reader, 2)
        assert reader.poll(system.quiet_s) is None
        position = reader.position
    system.publish("ba")
    with system.reader(start=type(position).parse(str(position))) as reader:
        assert names(take(reader, 2)) == "b2 a2"


@pytest.mark.slow
@with_relay
def test_an_async_reader_delivers_the_same(system):
    async def main():
        async with system.reader(kind=system.async_reader_class) as reader:
            first = reader.position
            events = [await reader.poll(WAIT_S), *await reader.poll_batch(1, WAIT_S), await anext(reader)]
            assert await reader.poll(system.quiet_s) is None
            assert reader.frontier >= reader.position > first
            reader.stop()
            return names(events), [event async for event in reader]

    system.publish("abca")
    assert asyncio.run(main()) == ("a1 b1 a2", [])


@with_relay
def test_progress_ends_a_poll_without_events(system):
    with system.reader() as reader:
        before, started = reader.frontier, reader._source.clock()
        system.publish("c")
        while reader.frontier == before:  # `live_frontier` may advance first
            assert not reader.poll_batch(timeout_s=10 * WAIT_S, progress=True)
            assert reader._source.clock() - started < WAIT_S


@pytest.mark.parametrize("system", ["live"], indirect=True)
def test_live_frontier_ends_a_poll_while_the_job_is_down_and_never_passes_a_kept_event(system):
    async def main():
        async with system.reader(kind=to.AsyncReader) as reader:
            assert await reader.poll(system.quiet_s) is None
            system.sim.running, before = False, reader.live_frontier
            system.publish("c")
            assert not await reader.poll_batch(timeout_s=10 * WAIT_S, progress=True)
            assert (reader.live_frontier > before, system.settings()["clock"]() < WAIT_S) == (True, True)
            system.sim.write("a", "1")
            system.sim.write("a", "2")
            cancelled = asyncio.ensure_future(reader.poll_batch(timeout_s=WAIT_S))
            await asyncio.sleep(0)
            cancelled.cancel()
            await asyncio.wait([cancelled])
            first = await reader.poll(WAIT_S)
            assert first.position <= reader.live_frontier < (await reader.poll(WAIT_S)).position
            assert isinstance(reader.position, to.Position)

    asyncio.run(main())


@pytest.mark.parametrize(
    ("system", "kind"),
    [*product(SUBSCRIPTIONS, ["reader", "subscriber"]), *product(RELAYS, ["reader"])],
    indirect=["system"],
)
def test_metrics_count_deliveries_and_reach_prometheus(system, kind):
    collector, registry = to.SubscriberCollector(), CollectorRegistry()
    registry.register(collector)
    with getattr(system, kind)(where="_topic = 'a'") as stream:
        assert isinstance(stream, to.Reader if kind == "reader" else to.Subscriber)
        assert stream.topics == system.names("ab")
        collector.add(stream, id="x" if kind == "reader" else None)
        system.publish("abaa")
        assert names([*take(stream, 2), *take_batches(stream, 1)]) == "a1 a2 a3"
        assert stream.poll(system.quiet_s) is None
        metrics = stream.metrics()
        assert isinstance(metrics, Metrics)
        assert (metrics.delivered, metrics.stalled, metrics.lag_events) == (3, False, 0)
        assert metrics.filtered == (0 if isinstance(system, Relay) else 1)  # a relay applies the filter itself
    labels = {"domain": system.name, "id": "x" if kind == "reader" else "s"}
    assert registry.get_sample_value("totalorder_subscriber_delivered_total", labels) == 3
    assert registry.get_sample_value("totalorder_subscriber_active", labels) == 0


@pytest.mark.parametrize(("kind", "foreign"), [(to.Reader, {"id": "x"}), (to.Subscriber, {"id": "x", "until": "now"})])
def test_a_federation_does_not_widen_the_arguments(kind, foreign):
    with pytest.raises(TypeError, match="unexpected keyword argument"):
        kind(["eu/a"], federation="missing.toml", **foreign)


def test_the_collector_needs_a_name_for_a_reader(system):
    with system.reader() as reader, pytest.raises(to.SettingsError, match="a reader has no id"):
        to.SubscriberCollector().add(reader)


# --- subscribing ------------------------------------------------------------------------------------------------------


def test_the_next_process_resumes_after_the_ack_and_fences_this_one(system):
    first = system.subscriber()
    system.publish("aba")
    events = take(first, 3)
    first.ack(events[0])
    assert first.metrics().unacknowledged == 2
    assert first.poll(system.quiet_s) is None
    first.save()
    with system.subscriber() as second:
        again = take(second, 1 if system.live else 2)
        with pytest.raises(to.Fenced):
            first.poll(WAIT_S)
    # A live federation saves whole slices only, so it may repeat the acknowledged event.
    assert names(again) in (("a1", "b1") if system.live and isinstance(system, Federation) else ("b1", "b1 a2"))
    assert {event.tag for event in again} == {"redelivered"}


def test_initial_applies_only_to_a_new_id(system):
    system.publish("ab")
    with system.subscriber(initial="earliest") as first:
        first.ack((events := take(first, 2))[-1])
        assert first.poll(system.quiet_s) is None
    system.publish("a")
    with system.subscriber(initial="earliest") as second:
        assert names([*events, *take(second, 1)]) == "a1 b1 a2"


@pytest.mark.parametrize("system", ["federation", "relay"], indirect=True)
def test_a_time_of_publication_is_refused_without_one_cluster(system):
    for name in ("start", "until"):
        with pytest.raises(to.SettingsError, match=f"Not available with .*: {name} = published:"):
            system.reader(**{name: to.Published(datetime.now(UTC))})


@pytest.mark.parametrize("system", ["federation", "relay"], indirect=True)
def test_waiting_for_the_end_is_refused_without_one_cluster(system):
    with pytest.raises(to.SettingsError, match=r'Not available with .*: until="end"'):
        system.reader(until="end")


def test_ack_refuses_what_the_subscriber_did_not_deliver(system):
    with system.subscriber() as one, system.subscriber(id="other") as other:
        system.publish("a")
        event = one.poll(WAIT_S)
        with pytest.raises(to.ForeignEvent):
            other.ack(event)
        with pytest.raises(to.Error, match="needs an event or batch"):
            other.ack(None)
        with pytest.raises(to.SettingsError, match="within= requires"):
            one.ack(event, within=object())
        other.ack(other.poll_batch(1, WAIT_S))
        assert other.metrics().unacknowledged == 0


def test_callbacks_come_between_the_events_that_they_separate(system):
    seen = []
    callbacks = {
        "on_granted": lambda granted: seen.append(("granted", granted.topics)),
        "on_change": lambda changed: seen.append(("changed", changed.topics)),
    }
    with system.subscriber("a", **callbacks) as subscriber:
        system.publish("ab")
        subscriber.subscribe(system.names("ab"))
        system.publish("b")
        seen.append(names(subscriber.poll_batch(10, WAIT_S)))
        seen.append(names(subscriber.poll_batch(10, WAIT_S)))
    grants = [("granted", system.names(topics)) for topics in ("a", "ab")]
    assert [each for each in seen if each in grants] == grants
    assert [each for each in seen if each not in grants] == ["a1", ("changed", system.names("ab")), "b2"]


def test_a_stall_and_its_end_are_reported(system):
    stalls = []
    with system.subscriber(on_stalled=stalls.append, stalled_after_s=2) as subscriber:
        assert subscriber.poll(system.quiet_s) is None
        system.stall()
        system.publish("a")
        assert subscriber.poll(WAIT_S) is None
        assert (subscriber.metrics().stalled, stalls[0].over, stalls[0].for_s >= 2) == (True, False, True)
        assert subscriber.metrics().hold.wait == stalls[0].wait
        system.recover()
        assert names(take(subscriber, 1)) == "a1"
        assert subscriber.poll(system.quiet_s) is None
        assert (subscriber.metrics().stalled, stalls[-1].over, stalls[-1].wait) == (False, True, stalls[0].wait)


def test_pause_drain_and_unsubscribe(system):
    with system.subscriber() as subscriber:
        subscriber.pause()
        system.publish("ab")
        assert subscriber.poll(system.quiet_s) is None
        subscriber.resume()
        subscriber.stop(drain=True)
        events = list(subscriber)
        assert names(events) == "a1 b1"
        subscriber.ack(events[-1])
    with system.subscriber() as subscriber:
        with pytest.raises(to.SettingsError, match="Not subscribed to"):
            subscriber.unsubscribe(system.names("c"))
        subscriber.unsubscribe(["a"])
        system.publish("ab")
        subscriber.unsubscribe()
        system.publish("b")
        assert (names(subscriber), subscriber.finished) == ("b2", True)
    with pytest.raises(to.SubscriptionEnded, match="closed"):
        subscriber.poll()


def test_run_retries_then_parks_at_the_events_broker(system):
    attempts = []

    def handle(event):
        attempts.append(event)
        if event.topic == "b":
            raise ValueError("no such customer")
        if event.value == b"2":
            subscriber.stop()

    with system.subscriber() as subscriber:
        system.publish("aba")
        with pytest.raises(to.SettingsError, match="Dead-letter topic does not exist"):
            subscriber.run(handle, park=PARKED.topic)
        for kafka in {id(kafka): kafka for kafka in map(system.kafka_of, "ab")}.values():
            create_dead_letters(kafka)
        subscriber.run(handle, retry=to.Retry(times=1), park=PARKED.topic)
    assert names(attempts) == "a1 b1 b1 a2"
    (parked,) = map(ParkedEvent.read, system.kafka_of("b").ever(PARKED))
    assert (parked.value, parked.about.topic, parked.about.id, parked.about.attempts) == (b"1", "b", "s", 2)
    with system.subscriber() as subscriber:
        assert subscriber.poll(system.quiet_s) is None


def test_run_unparks_an_event_that_it_applies_after_a_failed_commit(system, tmp_path, monkeypatch):
    class Disconnected(sqlite3.Connection):
        def commit(self):
            raise sqlite3.OperationalError("connection lost")

    def transaction(*, is_async):
        return sqlite3.connect(tmp_path / "shop.db", factory=Disconnected), Continuity(lambda: True)

    store = to.SqlitePositions(tmp_path / "shop.db")
    for kafka in {id(kafka): kafka for kafka in map(system.kafka_of, "ab")}.values():
        create_dead_letters(kafka)
    with system.subscriber(positions=store) as subscriber, monkeypatch.context() as patch:
        system.publish("b")
        patch.setattr(store, "_transaction", transaction)
        with pytest.raises(to.StoreUnavailable, match="cannot commit"):
            subscriber.run(lambda *_: 1 / 0, park=PARKED.topic)
    with system.subscriber(positions=store) as subscriber:
        subscriber.run(lambda *_: subscriber.stop(), park=PARKED.topic)
    parked, deleted = system.kafka_of("b").ever(PARKED)
    assert (parked.value, deleted.key, deleted.value) == (b"1", parked.key, None)
