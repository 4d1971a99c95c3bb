"""The default transport against scripted brokers, with fetches by name and by topic id."""

import threading
from contextlib import ExitStack, closing
from uuid import UUID

import pytest
from fakes.brokers import EPOCH_END, FETCH, INIT_PRODUCER_ID
from fakes.round_trips import BOUND_S, ID, SOURCE, TOPIC, cluster
from waiting import wait_until

from totalorder.errors import BrokerUnavailable, EnvironmentProblem, Error, EventsLost, SettingsError
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.connection.protocol import ResponseError
from totalorder.kafka.factory import CLIENTS, transport_of
from totalorder.kafka.fetching import fetcher
from totalorder.kafka.fetching.session import BY_ID, BY_NAME
from totalorder.kafka.live import truncated_by
from totalorder.kafka.throttling import Throttling
from totalorder.kafka.transport import Partition

AT = Partition(TOPIC, 0, str(ID))
both_versions = pytest.mark.parametrize("version", [BY_NAME, BY_ID])


@pytest.fixture
def version():
    return BY_ID


@pytest.fixture
def brokers(version):
    with cluster(2) as made:
        made.versions[FETCH] = (4, version)
        yield made


@pytest.fixture
def reading(brokers):
    """Returns a function that makes a transport which has read one record."""
    with ExitStack() as stack:

        def make(kafka=None, at=AT, **limits):
            transport = stack.enter_context(closing(BuiltinTransport(brokers.bootstrap_servers, kafka, **limits)))
            transport.read(at, brokers.add(SOURCE, b"first"))
            assert values(transport) == [b"first"]
            return transport

        yield make


def values(transport):
    return [value for _, block in transport.poll_blocks(BOUND_S) for value in block.values()]


def idle_until(transport, condition):
    def holds():
        assert transport.poll_blocks(0.1) == []
        return condition()

    wait_until(holds, "the condition holds")


def on_fetch(brokers, change):
    brokers.mangle = lambda _, key, answer: change(answer) if key == FETCH else answer


@both_versions
def test_only_a_fetch_by_name_needs_an_id_check(brokers, reading, version, monkeypatch):
    transport, checks = reading(), []
    describe = transport._described
    monkeypatch.setattr(transport, "_described", lambda names: checks.append(names) or describe(names))
    brokers.add(SOURCE, b"second")
    assert values(transport) == [b"second"]
    assert checks == ([] if version == BY_ID else [{TOPIC}])


@pytest.mark.slow
@both_versions
def test_a_recreated_topic_returns_no_records(brokers, reading):
    transport = reading()
    brokers.ids[TOPIC] = UUID(int=8)
    brokers.add(SOURCE, b"of the new topic")
    idle_until(transport, lambda: transport.vanished() == [AT])


@pytest.mark.slow
def test_a_recreated_topic_that_is_read_by_name_is_reported_and_can_be_read_again(brokers, reading):
    transport = reading(at=Partition(*SOURCE))
    brokers.ids[TOPIC] = UUID(int=8)
    offset = brokers.add(SOURCE, b"new")
    with pytest.raises(EventsLost, match="deleted and created again"):
        values(transport)
    transport.read(Partition(*SOURCE), offset)
    assert values(transport) == [b"new"]


def test_a_check_of_some_topics_does_not_postpone_the_check_of_all(reading):
    transport = reading()
    due_at = transport._identify_at
    assert transport._identify({"other"})
    assert transport._identify_at == due_at


@pytest.mark.parametrize("leader", [0, 1])
def test_a_new_leader_that_lacks_a_returned_record_is_reported_at_every_poll(brokers, reading, leader):
    transport = reading()
    brokers.elect(SOURCE, leader, keeps=0)
    for _ in range(3):
        brokers.add(SOURCE, b"other")
    for _ in range(2):
        with pytest.raises(EventsLost, match="truncated") as raised:
            values(transport)
        assert truncated_by(raised.value) == {SOURCE}


def test_buffered_records_that_a_new_leader_lacks_are_dropped(brokers, reading):
    transport = reading({"metadata.max.age.ms": "100"}, max_poll_records=1)
    brokers.freeze(0)
    for value in (b"kept", b"lost"):
        brokers.add(SOURCE, value)
    brokers.thaw(0)
    assert values(transport) == [b"kept"]
    transport.pause(AT)
    brokers.elect(SOURCE, 1, keeps=2)
    brokers._batches[SOURCE].pop()
    brokers.add(SOURCE, b"new")
    idle_until(transport, lambda: transport._others.positions_to_check())
    transport.resume(AT)
    assert values(transport) == [b"new"]
    assert brokers.asked.count((1, EPOCH_END)) == 1


def test_a_leader_that_is_cut_off_from_the_controller_is_left(brokers, reading):
    transport = reading({"metadata.max.age.ms": "100"})
    brokers.isolate(0)
    brokers.elect(SOURCE, 1)
    idle_until(transport, lambda: (1, FETCH) in brokers.asked)


def test_a_response_from_before_a_seek_is_dropped(brokers, reading):
    transport = reading()
    brokers.freeze(0)
    brokers.add(SOURCE, b"second")
    transport.read(AT, 0)
    brokers.thaw(0)
    assert values(transport) == [b"first", b"second"]


def test_a_follower_is_used_until_it_lags(brokers, reading):
    brokers.followers[SOURCE] = 1
    transport = reading({"client.rack": "west"})
    assert (1, FETCH) in brokers.asked
    assert {request.rack_id for request in brokers.fetches} == {"west"}
    before = brokers.asked.count((0, FETCH))
    idle_until(transport, lambda: brokers.asked.count((0, FETCH)) > before)
    brokers.followers.clear()
    brokers.add(SOURCE, b"second")
    assert values(transport) == [b"second"]


@both_versions
def test_the_users_settings_reach_the_broker(brokers, reading):
    sizes = {"fetch.min.bytes": "7", "fetch.max.bytes": "9000", "max.partition.fetch.bytes": "800"}
    transport = reading(sizes | {"fetch.max.wait.ms": "70", "client.id": "mine"})
    idle_until(transport, lambda: {request.max_wait_ms for request in brokers.fetches[-3:]} == {70})
    last = brokers.fetches[-1]
    assert (last.min_bytes, last.max_bytes, last.topics[0].partitions[0].partition_max_bytes) == (7, 9000, 800)
    assert {name for _, name in brokers.client_ids} == {"mine"}
    with pytest.raises(SettingsError, match=r"fetch\.max\.bytes"):
        reading({"fetch.max.bytes": str(1 << 31)})


@both_versions
def test_a_throttled_client_waits(brokers, reading, monkeypatch):
    monkeypatch.setattr("totalorder.kafka.connection.broker.THROTTLING", throttling := Throttling())
    brokers.throttle_ms = 200_000
    assert reading().poll(0.3) == []
    assert len(brokers.fetches) == 1
    assert "200.0 s" in throttling.suffix()


def test_a_denied_fetch_is_raised_and_works_once_it_is_allowed(brokers, reading):
    transport = reading()
    brokers.errors[SOURCE] = 29
    with pytest.raises(Error, match="Grant this user Read"):
        values(transport)
    brokers.errors.clear()
    brokers.add(SOURCE, b"second")
    assert values(transport) == [b"second"]


@pytest.mark.slow
def test_events_wait_for_an_offline_partition_while_another_broker_responds(brokers, reading, caplog):
    transport = reading(outage_timeout_s=4)
    brokers.errors[SOURCE] = 5
    idle_until(transport, lambda: caplog.text.count("retrying") > 5)
    brokers.errors.clear()
    brokers.add(SOURCE, b"second")
    assert values(transport) == [b"second"]


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["closed the connection", "KafkaStorageError"])
def test_failing_fetches_by_name_are_an_outage_although_metadata_arrives(brokers, reading, fault, monkeypatch):
    monkeypatch.setattr(fetcher, "ANSWER_S", 0.2)
    transport = reading(at=Partition(*SOURCE), outage_timeout_s=2)
    if fault == "KafkaStorageError":
        brokers.errors[SOURCE] = 56
    else:
        on_fetch(brokers, lambda _: None)
    with pytest.raises(BrokerUnavailable, match=fault):
        idle_until(transport, lambda: False)


def test_a_fetch_without_a_response_is_sent_again(brokers, reading):
    transport = reading({"request.timeout.ms": "300"})
    brokers.delays_s[FETCH], before = 300, len(brokers.fetches)
    idle_until(transport, lambda: len(brokers.fetches) > before + 1)
    brokers.delays_s.clear()
    brokers.add(SOURCE, b"second")
    assert values(transport) == [b"second"]


@pytest.mark.parametrize(("ending", "words"), [(b"", "is truncated"), (b"\1", "fails its checksum")])
def test_a_damaged_batch_is_named(brokers, reading, ending, words):
    transport = reading()
    brokers.freeze(0)
    brokers.add(SOURCE, b"second")
    end, batch = brokers._batches[SOURCE].pop()
    brokers._batches[SOURCE].append((end, batch[:-1] + ending))
    brokers.thaw(0)
    with pytest.raises(EventsLost, match=rf"orders\[0\]@1 {words}"):
        values(transport)
    transport.read(AT, brokers.add(SOURCE, b"third"))
    assert values(transport) == [b"third"]


@both_versions
def test_a_malformed_response_is_raised_and_loses_nothing(brokers, reading):
    transport = reading()
    on_fetch(brokers, lambda answer: answer[:-9])
    brokers.add(SOURCE, b"second")
    with pytest.raises(ResponseError, match="truncated"):
        values(transport)
    on_fetch(brokers, bytes)
    assert values(transport) == [b"second"]


def test_an_interrupt_while_a_response_is_buffered_loses_nothing(brokers, reading, monkeypatch):
    def interrupted(flow, _block, offset):
        flow.fetched = offset
        monkeypatch.undo()
        raise KeyboardInterrupt

    transport = reading()
    monkeypatch.setattr(transport._others, "keep", interrupted)
    brokers.add(SOURCE, b"second")
    with pytest.raises(KeyboardInterrupt):
        values(transport)
    assert values(transport) == [b"second"]


@pytest.mark.parametrize("version", [10])
def test_a_broker_that_is_too_old_is_reported(reading):
    with pytest.raises(EnvironmentProblem, match="does not support Fetch 11 to 13"):
        reading()


@pytest.mark.slow
@pytest.mark.parametrize("is_tiered", [True, False])
def test_partitions_share_a_response_unless_the_broker_serves_one_at_a_time(brokers, is_tiered):
    def limit(request, topics):
        left, sizes = request.max_bytes, []
        for asked, topic in zip(request.topics, topics, strict=True):
            for entry, part in zip(asked.partitions, topic.partitions, strict=True):
                part.records = b"" if is_tiered and sizes else part.records[: min(left, entry.partition_max_bytes)]
                left -= len(part.records)
                sizes += [len(part.records)] if part.records else []
        responses.append(sizes)

    responses, brokers.limit = [], limit
    brokers.leaders |= {(TOPIC, number): 0 for number in range(100)}
    for _ in range(40):
        brokers.add(SOURCE, bytes(30_000))
    for source in brokers.leaders:
        brokers._batches[source], brokers.ends[source] = brokers._batches[SOURCE], 40
    with closing(BuiltinTransport(brokers.bootstrap_servers)) as transport:
        for number in range(100):
            transport.read(AT._replace(number=number), 0)
        while len(responses) < 6:
            assert values(transport)
    share = (8 << 20) // 100
    assert responses[1:6] == [[1 << 20] if is_tiered else [share] * 100] * 5


@pytest.mark.parametrize("client", CLIENTS)
def test_a_transport_makes_its_producer_at_the_first_write(brokers, client):
    with closing(transport_of(client)(brokers.bootstrap_servers)) as transport:
        transport.read(AT, brokers.add(SOURCE, b"first"))
        assert transport.poll(BOUND_S)
        assert transport._writers._leaders is None
        assert INIT_PRODUCER_ID not in {key for _, key in brokers.asked}
        assert transport.send(AT, None, b"second") == 1


def test_a_first_write_outlasts_an_outage(brokers, reading):
    transport, refusals = reading(connect_timeout_s=1), iter(range(12))
    brokers.mangle = lambda _, key, answer: answer if key == FETCH or next(refusals, None) is None else None
    assert transport.send(AT, None, b"second") == 1


def test_closing_does_not_wait_for_a_frozen_broker(brokers, reading, monkeypatch):
    def closers():
        return [thread for thread in threading.enumerate() if thread.name == "totalorder-fetch-close"]

    monkeypatch.setattr("totalorder.kafka.fetching.closing.LINGER_S", 3_600)
    transport = reading()
    brokers.freeze(0)
    transport.close()
    assert closers()
    brokers.thaw(0)
    wait_until(lambda: not closers(), "the thread ends")
