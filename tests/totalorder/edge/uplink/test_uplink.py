"""The gateway on a real broker, with a list in place of the member's journal."""

import socket
import time
from contextlib import closing

import pytest
from harness.spark_job import records
from harness.uplink_port import BOUND_S, Port, event, running
from kafka import TopicPartition
from waiting import wait_until

from totalorder.edge.core.events import MAX_VALUE_BYTES, Place, StoredEvent
from totalorder.edge.uplink import Uplink
from totalorder.edge.uplink.gateway import Checkpoint, Commit, Record
from totalorder.edge.uplink.session import KafkaSession
from totalorder.errors import Fenced, SettingsError
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker


@pytest.fixture
def servers(broker):
    return broker.bootstrap_servers


@pytest.fixture
def topic(unique_name):
    return unique_name("edge.hall")


def values(servers, topic):
    return [record.value for record in records(servers, topic)]


def commit_of(number):
    return Commit([Record(event(number), False)], Checkpoint({7: number}, event(number).place), {7: number}, [])


def taken_over(servers, topic):
    session = KafkaSession("hall", topic, servers, {}, 60)
    session.connect()
    session.fence()
    return closing(session)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"topic": ""}, "Invalid uplink topic"),
        ({"topic": ".."}, "Invalid uplink topic"),
        ({"topic": "a b"}, "Invalid uplink topic"),
        ({"topic": "a" * 234}, "Invalid uplink topic"),
        ({"topic": "totalorder-edge.hall"}, "Invalid uplink topic"),
        ({"topic": "a", "timeout_s": float("nan")}, "Invalid uplink timeout"),
        ({"topic": "a", "bootstrap_servers": "kafka"}, "bootstrap_servers"),
        ({"topic": "a", "kafka": {"transactional.id": "x"}}, "transactional.id"),
    ],
)
def test_bad_arguments_are_refused_at_once(arguments, message):
    with pytest.raises(SettingsError, match=message):
        Uplink(**arguments)


@pytest.mark.slow
def test_a_member_that_cannot_reach_kafka_reports_the_error():
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with running(Port([event(1)]), "up", address, timeout_s=1) as port:
            port.until_error(address)
            assert (port.reachable, port.status["state"]) == (False, "disconnected")


@pytest.mark.broker
def test_records_have_the_documented_headers_and_a_successor_continues(servers, topic):
    events = [event(1, b""), event(2, bytes(MAX_VALUE_BYTES))]
    with running(Port(events), topic, servers) as port:
        port.until_uplinked()
    late = StoredEvent(Place(1, 255, 1), "saw", b"late", 1)
    with running(Port([*events, event(3), late]), topic, servers) as port:
        port.until_uplinked()
    written = list(records(servers, topic))
    assert [record.value for record in written] == [b"", bytes(MAX_VALUE_BYTES), b"late", b"3"]
    assert written[2].headers == [
        ("totalorder.edge.version", b"1"),
        ("totalorder.edge.topic", b"saw"),
        ("totalorder.edge.place", b"0000000000000000001-00000000000000ff-000000000001"),
        ("totalorder.edge.late", b"1"),
    ]
    assert [len(record.headers) for record in written] == [3, 3, 4, 3]
    counts = {"written": 2, "late": 1, "missed": 0}
    assert port.status == {"topic": topic, "state": "active", **counts, "error": None, "warning": None}


def shift_clock(monkeypatch, seconds):
    """Shifts the wall clock of this process. The broker has its own."""
    real = time.time
    monkeypatch.setattr(time, "time", lambda: real() + seconds)


@pytest.mark.broker
@pytest.mark.parametrize("shift_s", [-30 * 86_400, 2 * 3_600])
def test_the_gateways_clock_does_not_decide_what_kafka_keeps_or_accepts(servers, topic, monkeypatch, shift_s):
    start_ms = time.time() * 1000
    with monkeypatch.context() as patch:
        shift_clock(patch, shift_s)
        place = Place(round(time.time() * 1e6), 7, 1)
        with taken_over(servers, topic) as session:
            session.commit(Commit([Record(StoredEvent(place, "a", b"", 1), False)], Checkpoint({7: 1}), {7: 1}, []))
    (record,) = records(servers, topic)
    assert start_ms - 1000 < record.timestamp < time.time() * 1000 + 1000, "retention goes by this timestamp"
    assert Place.parse(dict(record.headers)["totalorder.edge.place"].decode()).time == place.time


@pytest.mark.broker
def test_existing_topics_that_use_the_gateways_clock_get_a_warning(servers, new_topic, monkeypatch, caplog):
    topic, events = new_topic("edge.old"), [event(1)]
    remedy = f"Set message.timestamp.type=LogAppendTime on {topic}"
    with running(Port(events), topic, servers) as port:
        port.until_uplinked()
        assert remedy in port.status["warning"]
        shift_clock(monkeypatch, 2 * 3_600)
        events.append(event(2))
        port.until_error("Correct this machine's clock")
    assert all("message.timestamp.type=LogAppendTime" in error for error in port.errors - {None}), port.errors
    assert caplog.text.count(remedy) == 1


@pytest.mark.broker
def test_a_replaced_gateway_cannot_commit(servers, topic):
    with taken_over(servers, topic) as old:
        old.commit(commit_of(1))
        with taken_over(servers, topic) as new:
            assert new.read_checkpoint() == commit_of(1).checkpoint
            new.commit(commit_of(2))
            with pytest.raises(Fenced):
                old.commit(commit_of(2))
    assert values(servers, topic) == [b"1", b"2"]


@pytest.mark.broker
@pytest.mark.slow
@pytest.mark.parametrize("step", ["produce", "commit"])
def test_a_takeover_in_the_middle_of_the_first_transaction_aborts_it(servers, topic, monkeypatch, step):
    with taken_over(servers, topic) as old:
        producer, calls = old._writer, []
        original = getattr(producer, step)

        def interrupted(*arguments, **options):
            calls.append(step)
            if step == "commit" or len(calls) == 3:  # The third record is the checkpoint's summary.
                producer.flush()
                with taken_over(servers, topic) as new:
                    assert new.read_checkpoint() is None
                    new.commit(commit_of(1))
            return original(*arguments, **options)

        monkeypatch.setattr(producer, step, interrupted)
        with pytest.raises(Fenced):
            old.commit(commit_of(1))
    assert values(servers, topic) == [b"1"]


@pytest.mark.broker
@pytest.mark.slow
def test_two_gateways_at_once_write_each_event_once(servers, topic):
    events = []
    with running(Port(events), topic, servers) as one, running(Port(events), topic, servers) as other:

        def both_were_fenced_and_wrote():
            events.append(event(len(events) + 1))
            return all(
                port.status.get("written") and any("fenced" in str(e) for e in set(port.errors))
                for port in (one, other)
            )

        wait_until(both_were_fenced_and_wrote, "each gateway was fenced and has written", bound_s=BOUND_S)
        wait_until(lambda: {7: len(events)} in (one.vector, other.vector), "all are uplinked", bound_s=BOUND_S)
    assert values(servers, topic) == [e.value for e in events]
    assert not any("client" in str(error) for error in one.errors | other.errors), "being fenced is not a refusal"


@pytest.mark.broker
@pytest.mark.slow
def test_a_lost_checkpoint_stops_the_gateway_and_a_new_topic_recovers(servers, topic, kafka_admin):
    with running(Port([event(1)]), topic, servers) as port:
        port.until_uplinked()
    kafka_admin.delete_topics([f"totalorder-edge.{topic}"])
    wait_until(lambda: f"totalorder-edge.{topic}" not in kafka_admin.list_topics(), "the checkpoint is deleted")
    events = [event(1), event(2)]
    with running(Port(events, uplinked=port.vector), topic, servers) as port:
        port.until_error("Gateway checkpoint is missing")
    with running(Port(events, uplinked=port.vector), f"{topic}.2", servers) as port:
        port.until_uplinked()
    assert (values(servers, topic), values(servers, f"{topic}.2")) == ([b"1"], [b"2"])


@pytest.mark.broker
def test_a_checkpoint_topic_that_expires_is_refused(servers, topic, kafka_admin):
    name = f"totalorder-edge.{topic}"
    kafka_admin.create_topics({name: {"num_partitions": 1, "configs": {"cleanup.policy": "compact,delete"}}})
    kafka_admin.wait_for_topics([name])
    with running(Port([event(1)]), topic, servers) as port:
        port.until_error("Set cleanup.policy=compact")
    with clients.consumer(servers) as consumer:
        assert list(consumer.end_offsets([TopicPartition(topic, 0)]).values()) == [0]


@pytest.mark.broker
@pytest.mark.long
def test_the_gateway_survives_a_killed_broker():
    events = [event(1)]
    with LocalBroker() as broker, running(Port(events), "up", broker.bootstrap_servers, timeout_s=3) as port:
        port.until_uplinked()
        broker.kill()
        events.append(event(2))
        wait_until(lambda: not port.reachable, "the gateway withdraws", bound_s=BOUND_S)
        broker.start()
        port.until_uplinked()
        assert values(broker.bootstrap_servers, "up") == [b"1", b"2"]
        assert not any("failed" in str(error) for error in port.errors), "an outage is not a refusal"
