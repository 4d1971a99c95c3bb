"""The events and losses of a Subscriber with `export=`, in an in-memory domain."""

import pytest
from ordered_topics.simulated import ORDERED, RegionSimulation, copy_headers, marker_headers

import totalorder as to
from totalorder.kafka.transport import Partition
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.subscriber.api.ordered_records import GAP, LOST, START
from totalorder.subscriber.api.ordered_source import receiving_service_records

TOPICS = ["deposits", "transfers", "transfers"] * 20


@pytest.fixture(params=["stamped", "live", "live without the job"])
def region(request):
    """A simulation, and a function that starts its service."""
    sim = RegionSimulation()

    def start(topics="a", **settings):
        sim.running = True
        service = sim.service(topics, live=request.param != "stamped", **settings)
        sim.running = request.param != "live without the job"
        return service

    return sim, start


def singly(service, count, seen):
    while len(seen) < count:
        seen.append(item := service.poll(60))
        service.ack(item)


def in_batches(service, count, seen):
    while len(seen) < count:
        batch = service.poll_batch(25, 60)
        assert batch
        assert len(batch) <= 25
        assert (
            batch.topic
            == batch.to_arrow()["topic"].to_pylist()
            == [event.topic for event in batch[:]][len(batch.lost) :]
        )
        seen += batch
        service.ack(batch)


def with_run(service, count, seen, **arguments):
    def handle(item, *_):
        seen.append(item)
        if len(seen) == count:
            service.stop()

    service.run(handle, signals=False, **arguments)


def concurrently(service, count, seen):
    with_run(service, count, seen, concurrency=2, keys=lambda event: [{"deposits": 0, "transfers": 0}[event.topic]])


each_api = pytest.mark.parametrize("receive", [singly, in_batches, with_run, concurrently])


@each_api
def test_events_have_their_source_topics_and_the_locations_of_their_copies(region, receive):
    sim, start = region
    with start(deserializer=lambda event: event.topic) as service:
        sim.export(*TOPICS)
        receive(service, len(TOPICS), seen := [])
    assert [event.topic for event in seen] == [event.payload for event in seen] == TOPICS
    assert [(event.kafka_topic, event.partition, event.offset) for event in seen] == [("a", 0, n) for n in range(60)]


@each_api
@pytest.mark.parametrize("settings", [{}, {"replica_of": "ledger"}, {"where": "_topic <> 'x'"}], ids=str)
def test_the_records_of_services_are_skipped(region, receive, settings):
    sim, start = region
    with start(**settings) as service:
        for topic in TOPICS[:6]:
            sim.export_tick()
            sim.export(topic)
        receive(service, 6, seen := [])
    assert [event.topic for event in seen] == TOPICS[:6]


@pytest.mark.parametrize(("replica_of", "first"), [("ledger", "bank-us.services"), (None, "customer.services")])
def test_only_a_service_receives_the_records_of_services(region, replica_of, first):
    sim, start = region
    with receiving_service_records():
        service = start(replica_of=replica_of)
    with service:
        sim.export_tick()
        sim.export("customer.services")
        assert service.poll(60).topic == first


@pytest.mark.parametrize("has_store", [False, True])
@pytest.mark.parametrize("live", [False, True])
def test_the_position_passes_the_records_of_services(tmp_path, has_store, live):
    sim = RegionSimulation()
    store = {"positions": to.SqlitePositions(tmp_path / "db")} if has_store else {}
    with sim.service(live=live, on_lost="skip", replica_of="ledger", **store) as service:
        sim.export_tick((START, GAP.encode()))
        sim.export_tick()
        assert [service.poll(1) for _ in range(5)] == [None] * 5

    with receiving_service_records(), sim.service(live=live, on_lost="skip", replica_of="ledger", **store) as service:
        sim.export("deposits")
        assert service.poll(60).topic == "deposits"


def test_a_skipped_record_of_a_service_still_reports_a_gap(region):
    sim, start = region
    with start() as service:
        sim.export_tick((START, GAP.encode()))
        with pytest.raises(to.EventsLost, match="The export has skipped events"):
            service.poll(60)


def test_the_filter_sees_source_topics_and_other_topics_pass_unchanged(region):
    sim, start = region
    with start("ab", where="_topic != 'transfers'") as service:
        sim.export(*TOPICS)
        sim.write("b", "local", partition=1, time_ms=1)
        singly(service, 21, seen := [])
    assert sorted(event.topic for event in seen) == ["b"] + ["deposits"] * 20


@each_api
@pytest.mark.parametrize("where", [None, "_topic == 'deposits' or _topic == 'transfers'"])
def test_a_loss_marker_stops_the_service_until_it_skips_losses(region, receive, where):
    sim, start = region
    with start(where=where) as service:
        sim.export(*TOPICS, None, None, "deposits")
        with pytest.raises(
            to.EventsLost, match=r"a\[0\]@60 marks the loss of offsets 5 to 9 of deposits\[3\] at site 'us'"
        ):
            receive(service, 63, seen := [])
        sim.running = True
    assert [event.topic for event in seen] == TOPICS

    with sim.service(live=False, where=where, on_lost="skip") as service:
        seen = [service.poll(60)]
        while not isinstance(seen[0], to.Lost):  # a live process that fails does not wait for its last stamps
            seen = [service.poll(60)]
        receive(service, 3, seen) if receive in (singly, in_batches) else singly(service, 3, seen)
        assert service.metrics().losses == 2
    assert [(lost.topic, lost.kafka_topic, lost.first_offset) for lost in seen[:2]] == [
        ("deposits", "a", 60),
        ("deposits", "a", 61),
    ]
    assert seen[2].offset == 62


@each_api
def test_a_skipped_loss_keeps_its_place(region, receive):
    sim, start = region
    with start(on_lost="skip") as service:
        sim.export(*TOPICS[:30], None, *TOPICS[30:], None)
        receive(service, 62, seen := [])
        sim.running = True
    assert [at for at, item in enumerate(seen) if isinstance(item, to.Lost)] == [30, 61]
    with start() as service:
        assert service.poll(1) is None


@pytest.mark.parametrize("arguments", [{}, {"concurrency": 2, "batch_size": 10}])
def test_a_store_resumes_after_a_loss(region, tmp_path, arguments):
    sim, start = region
    for topics in (["deposits", None], ["transfers"]):
        with start(on_lost="skip", positions=to.SqlitePositions(tmp_path / "db")) as service:
            sim.export(*topics)
            with_run(service, len(topics), seen := [], **arguments)
        assert [None if isinstance(item, to.Lost) else item.topic for item in seen] == topics


@pytest.mark.parametrize(
    "headers",
    [
        marker_headers(kind="stamps"),
        ((LOST, b"{"), *marker_headers()[1:]),
        copy_headers("bank.ordered", own=marker_headers(kind="stamps")),
    ],
)
def test_any_marker_is_a_loss(headers):
    sim = RegionSimulation()
    with sim.service(live=False, on_lost="skip") as service:
        sim.kafka.append(ORDERED, headers=headers)
        lost = service.poll(60)
    assert isinstance(lost, to.Lost)
    assert lost.topic is None


def test_a_parked_event_names_the_ordered_topic(region):
    sim, start = region
    sim.kafka.create("parked", 1)
    sim.kafka.policies["parked"] = "compact"

    def fail(_):
        service.stop()
        raise ValueError

    with start() as service:
        sim.export("deposits")
        service.run(fail, park="parked", signals=False)
    (record,) = sim.kafka.logs[Partition("parked", 0)]
    parked = ParkedEvent.read(record)
    assert (parked.about.topic, parked.about.kafka_topic, parked.headers) == ("a", "a", copy_headers("deposits"))


def test_an_ordered_topic_with_several_partitions_is_refused(region):
    sim, start = region
    with start() as service:
        sim.export("deposits", at=Partition("a", 1))
        with pytest.raises(to.SettingsError, match="a has several partitions"):
            service.poll(60)


@pytest.mark.parametrize("export", ["", "a b", "d/", "/x", "a/b/c", True, "s", "d/s"])
def test_an_invalid_export_is_refused(export):
    with pytest.raises(to.SettingsError, match="Invalid export"):
        RegionSimulation().service(live=False, export=export)


def test_a_pattern_is_refused():
    with RegionSimulation().service(live=False) as service, pytest.raises(to.SettingsError, match="export=: a pattern"):
        service.subscribe(pattern="a")
