"""Parked events: what is written to the dead-letter topic, when, and how it is read back."""

import json
from typing import Any

import pytest
from harness.handler_apis import HandlerApi, rest, sim_with
from sim.receipts import receipts_of
from sim.small_domain import Simulation

from totalorder.errors import BrokerUnavailable, Error, HandlerFailed, SettingsError, WireError
from totalorder.kafka.transport import Partition, Record
from totalorder.subscriber import Event, Lost, Retry
from totalorder.subscriber.api.dead_letter import HEADER, KEY_HEADER, DeadLetterHeader, ParkedEvent
from totalorder.testing.kafka import SimCrash

PARKING = "s.parked"
AT = Partition(PARKING, 0)


@pytest.fixture(params=["run", "async run"])
def api(request: pytest.FixtureRequest) -> HandlerApi:
    return HandlerApi(request.param)


def sim_to_park(count: int) -> Simulation:
    sim = sim_with(count)
    sim.kafka.create(PARKING, 1)
    sim.kafka.policies[PARKING] = "compact"
    return sim


def parked(sim: Simulation) -> list[ParkedEvent]:
    return [ParkedEvent.read(record) for record in sim.kafka.ever(AT)]


def refuse(*values: bytes) -> Any:
    """Return a handler that fails on some events and stops at the last one, c3."""

    def handle(subscriber: Any, event: Event) -> None:
        if event.value == b"c3":
            subscriber.stop()
        if event.value in values:
            raise ValueError("no such customer")

    return handle


def test_parked_event_keeps_its_origin_and_content_and_delivery_continues(api: HandlerApi) -> None:
    sim = sim_to_park(1)
    headers = (("trace", b"7"), ("none", None), ("trace", b"8"))
    sim.kafka.append(Partition("b", 1), key=b"k", value=b"b2", headers=headers, timestamp_ms=2)
    sim.publish("c", "c3")
    api.run(sim, refuse(b"b2"), retry=Retry(times=2), park=PARKING)
    (found,) = parked(sim)
    assert (found.key, found.value, found.headers) == (b"k", b"b2", headers)
    (g,) = (receipt.g for receipt in receipts_of(sim.kafka, "s") if receipt.topic == "b")
    assert found.about == DeadLetterHeader(
        domain="d",
        id="s",
        g=g,
        n=1,
        topic="b",
        kafka_topic="b",
        topic_id=sim.kafka.ids["b"],
        partition=1,
        offset=0,
        timestamp_ms=2,
        attempts=3,
        error="ValueError: no such customer",
        parked_ms=found.about.parked_ms,
    )
    assert found.about.parked_ms >= 1_000_000
    assert [receipt.topic for receipt in receipts_of(sim.kafka, "s")] == ["a", "b", "c"]
    assert rest(sim) == []
    assert api.left is None


@pytest.mark.parametrize("value", [None, b"", b"\x00" * 10])
def test_values_of_every_kind_round_trip(api: HandlerApi, value: bytes | None) -> None:
    """A record with a null value would be a tombstone."""
    sim = sim_to_park(0)
    sim.kafka.append(Partition("b", 0), value=value)
    sim.publish("c", "c3")

    def handle(subscriber: Any, event: Event) -> None:
        refuse(b"c3")(subscriber, event)
        raise ValueError("no")

    api.run(sim, handle, park=PARKING)
    assert [found.value for found in parked(sim)] == [value, b"c3"]
    assert all(record.value is not None for record in sim.kafka.ever(AT))


def test_event_is_parked_before_it_is_acknowledged(api: HandlerApi) -> None:
    sim = sim_to_park(3)
    transport = sim.transport()
    api.run(sim, refuse(b"b2"), settings={"transport": transport, "receipts": False}, park=PARKING)
    sent_after = transport.sent[transport.sent.index(PARKING) + 1 :]
    assert "d.positions" in sent_after


@pytest.mark.parametrize("error", [BrokerUnavailable("gone"), Error("too large")])
def test_event_that_cannot_be_parked_is_not_acknowledged(api: HandlerApi, error: Error) -> None:
    sim = sim_to_park(3)
    transport = sim.transport()
    transport.refused = {PARKING: error}
    with pytest.raises(type(error), match="gone" if isinstance(error, BrokerUnavailable) else r"b#1 .*max\.message"):
        api.run(sim, refuse(b"b2"), settings={"transport": transport}, park=PARKING)
    assert [event.value for event in rest(sim)] == [b"b2", b"c3"]


def test_crash_before_the_ack_parks_the_event_again_under_the_same_key() -> None:
    sim = sim_to_park(3)
    transport = sim.transport()
    subscriber = sim.subscriber("abc", transport=transport)

    def handle(event: Event) -> None:
        if event.value == b"b2":
            transport.crash_in = 2  # the parked record is written, but the next write is not
        refuse(b"b2")(subscriber, event)

    with pytest.raises(SimCrash):
        subscriber.run(handle, park=PARKING)
    HandlerApi("run").run(sim, refuse(b"b2"), park=PARKING)
    keys = [record.key for record in sim.kafka.ever(AT)]
    assert keys == [b"s/b/%b/0/0" % sim.kafka.ids["b"].encode()] * 2
    assert rest(sim) == []


def test_run_refuses_an_invalid_dead_letter_topic(api: HandlerApi) -> None:
    sim = sim_to_park(3)
    for park, message in (
        ("nowhere", "Dead-letter topic does not exist: 'nowhere'.*totalorder parked create nowhere"),
        ("a", "which the subscriber reads"),
        ("d.control", "or the domain writes"),
        ("", "park is ''"),
    ):
        with pytest.raises(SettingsError, match=message):
            api.run(sim, refuse(), park=park)
    assert len(rest(sim)) == 3


def test_subscriber_stays_usable_after_an_invalid_dead_letter_topic(caplog: pytest.LogCaptureFixture) -> None:
    sim = sim_to_park(3)
    subscriber = sim.subscriber("abc")
    for park in ("nowhere", "a", "d.control", ""):
        with pytest.raises(SettingsError):
            subscriber.run(print, park=park, signals=False)
    assert "has stopped" not in caplog.text
    values = []
    while (event := subscriber.poll(3)) is not None:
        values.append(event.value)
        subscriber.ack(event)
    assert len(values) == 3
    subscriber.close()
    assert rest(sim) == []


@pytest.mark.parametrize(
    ("policy", "message"),
    [
        ("delete", "'s.parked', which is not compacted .cleanup.policy=delete.. It may .*totalorder parked create"),
        ("compact,delete", "cleanup.policy=compact,delete"),
        ("", "ACLs hide the cleanup.policy of 's.parked'.*Grant this user DescribeConfigs"),
    ],
)
def test_dead_letter_topic_with_an_unsuitable_cleanup_policy_is_refused(
    api: HandlerApi, policy: str, message: str
) -> None:
    """A topic with another team's events must not be written to, whether or not the domain reads it."""
    sim = sim_to_park(3)
    sim.kafka.policies[PARKING] = policy
    with pytest.raises(SettingsError, match=message):
        api.run(sim, refuse(b"b2"), park=PARKING)
    assert parked(sim) == []
    assert len(rest(sim)) == 3


def test_a_notice_of_loss_is_not_parked(api: HandlerApi) -> None:
    sim = sim_to_park(3)
    sim.tick(0)
    sim.kafka.trim(Partition("b", 0), 1)

    def handle(_: Any, event: Event | Lost) -> None:
        if isinstance(event, Lost):
            raise ValueError("lost")

    with pytest.raises(HandlerFailed, match="the loss notice for b"):
        api.run(sim, handle, settings={"on_lost": "skip"}, park=PARKING)


def test_error_text_of_any_length_and_content_is_truncated_to_fit(api: HandlerApi) -> None:
    sim = sim_to_park(3)

    def handle(subscriber: Any, event: Event) -> None:
        refuse()(subscriber, event)
        raise ValueError("\ud800" + "x" * 1_000_000)

    api.run(sim, handle, park=PARKING)
    errors = [found.about.error for found in parked(sim)]
    assert len(errors) == 3
    assert all(error.startswith("ValueError: ?xx") and len(error) == 1_000 for error in errors)


@pytest.mark.parametrize("timestamp_ms", [-1, -(2**63)])
def test_missing_or_negative_timestamp_round_trips(api: HandlerApi, timestamp_ms: int) -> None:
    sim = sim_to_park(1)
    sim.kafka.append(Partition("b", 1), value=b"b2", timestamp_ms=timestamp_ms)
    sim.tick(0)
    sim.publish("c", "c3")
    api.run(sim, refuse(b"b2"), park=PARKING)
    assert [found.about.timestamp_ms for found in parked(sim)] == [timestamp_ms]


def good() -> Record:
    about = DeadLetterHeader(
        domain="d", id="s", g=3, n=1, topic="b", kafka_topic="b", topic_id="i", partition=0, offset=4, timestamp_ms=5,
        attempts=1, error="ValueError", parked_ms=6,
    )  # fmt: skip
    value, headers = ParkedEvent(about=about, key=b"k", value=b"v", headers=(("h", None),)).written()
    return Record(PARKING, 0, 9, about.key, value, tuple(headers), 0)


def test_record_has_the_documented_format() -> None:
    record = good()
    assert (record.key, record.value) == (b"s/b/i/0/4", b"v")
    assert record.headers[:2] == (("h", b""), ("totalorder.key", b"k"))
    name, header = record.headers[2]
    assert name == "totalorder.parked"
    assert header == (
        b'{"v":1,"domain":"d","id":"s","g":3,"n":1,"topic":"b","kafka_topic":"b","topic_id":"i","partition":0,"offset":4,'
        b'"timestamp_ms":5,"attempts":1,"error":"ValueError","parked_ms":6,"null_value":false,"null_headers":[0]}'
    )


def with_head(**changes: Any) -> Record:
    record = good()
    head = json.loads(record.headers[-1][1] or b"") | changes
    return record._replace(
        headers=(*record.headers[:-1], (HEADER, json.dumps({k: v for k, v in head.items() if v != "absent"}).encode()))
    )


@pytest.mark.parametrize(
    ("record", "message"),
    [
        (good()._replace(headers=()), "last headers"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, b"{}"), ("more", b""))), "last headers"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, None))), "Expecting value"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, b"\xff"))), "utf-8"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, b"[" * 60_000))), "nested too deep"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, b'"' + b"x" * 2_000_000))), "limit is 1048576"),
        (good()._replace(headers=((KEY_HEADER, b"k"), (HEADER, b"[1]"))), "not of version 1"),
        (with_head(v=2), "not of version 1"),
        (good()._replace(key=b"s/b/i/0/5"), "its key does not match the event"),
        (good()._replace(key=None), "its key does not match the event"),
        (with_head(offset=-4), "-4 is not an integer"),
        (with_head(g=1.5), "1.5 is not an integer"),
        (with_head(timestamp_ms=1.5), "1.5 is not a timestamp"),
        (with_head(topic=7), "7 is not text"),
        (with_head(error="absent"), "lacks the field 'error'"),
        (with_head(null_value=True), "marks a non-empty field as null"),
        (with_head(null_value=1), "has no valid null_value and null_headers"),
        (with_head(null_headers=[1]), "marks a non-empty field as null"),
        (with_head(null_headers=[2]), "marks a non-empty field as null"),
        (with_head(null_headers=[-1]), "marks a non-empty field as null"),
        (with_head(null_headers=["0"]), "has no valid null_value and null_headers"),
        (with_head(null_headers=0), "has no valid null_value and null_headers"),
    ],
)
def test_foreign_record_is_refused_with_the_reason(record: Record, message: str) -> None:
    with pytest.raises(WireError, match=message):
        ParkedEvent.read(record)


def test_unknown_fields_are_ignored() -> None:
    assert ParkedEvent.read(with_head(more=1)) == ParkedEvent.read(good())
