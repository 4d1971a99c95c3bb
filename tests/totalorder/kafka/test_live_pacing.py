"""How the live transports space their fetches and topic id checks."""

from contextlib import closing, contextmanager

import pytest
from fakes.brokers import FETCH
from fakes.round_trips import BOUND_S, ID, SOURCE, TOPIC, cluster
from waiting import wait_until

from totalorder.errors import SettingsError
from totalorder.kafka.config import check_settings
from totalorder.kafka.factory import CLIENTS, live_transport_of
from totalorder.kafka.live import BACKOFF, IdChecks, Pacer
from totalorder.kafka.transport import Partition, Record

SMALL = Record("a", 0, 0, None, b"x", (), 0)


class Clock:
    def __init__(self):
        self.now = 0.0

    def sleep(self, seconds):
        self.now += seconds

    def pacer(self, kafka=None, *, is_client_pausing=False, round_trips_ms=()):
        pacer = Pacer(kafka or {}, is_client_pausing=is_client_pausing, clock=lambda: self.now, sleep=self.sleep)
        for ms in round_trips_ms:
            pacer.responded(ms / 1000)
        return pacer


def pause_ms(records=(SMALL,), **settings):
    """Return how long the poll after one with these records waits before it fetches."""
    clock = Clock()
    pacer = clock.pacer(**settings)
    pacer.fetched(records)
    assert pacer.wait(1.0) == pytest.approx(1.0 - clock.now)
    return pytest.approx(clock.now * 1000)


@pytest.mark.parametrize(
    ("round_trips_ms", "expected_ms"),
    [
        pytest.param([], 4, id="at the start"),
        pytest.param([1] * 20 + [900] * 2, 4, id="single slow responses"),
        pytest.param([100] + [120] * 20, 4, id="a long link"),
        pytest.param([4] + [7] * 20, 4, id="a busy broker"),
        pytest.param([4] + [11] * 20, 24, id="a saturated broker"),
        pytest.param([1] + [900] * 20, 50, id="the limit"),
        pytest.param([1] + [900] * 20 + [1] * 5, 4, id="a broker that has recovered"),
    ],
)
def test_the_pause_follows_the_brokers_response_time(round_trips_ms, expected_ms):
    assert pause_ms(round_trips_ms=round_trips_ms) == expected_ms


@pytest.mark.parametrize("records", [[], [SMALL] * 1_000, [SMALL._replace(value=bytes(100_000))]])
def test_no_pause_follows_an_empty_or_a_large_poll(records):
    assert pause_ms(records) == 0


@pytest.mark.parametrize("fixed_ms", [0, 30])
def test_the_users_setting_fixes_the_pause(fixed_ms):
    assert pause_ms(kafka={BACKOFF: str(fixed_ms)}, round_trips_ms=[1] + [900] * 20) == fixed_ms


@pytest.mark.parametrize("value", ["soon", "-1", "1.5", "300001"])
def test_an_invalid_pause_is_refused(value):
    with pytest.raises(SettingsError, match="not a whole number from 0 to 300000"):
        check_settings({BACKOFF: value})


@pytest.mark.broker
@pytest.mark.parametrize("client", CLIENTS)
def test_the_users_setting_reaches_the_client(broker, client):
    with closing(live_transport_of(client)(broker.bootstrap_servers, {f"kafka.{BACKOFF}": 30})) as transport:
        assert transport._pacer.pause_s == 0.03
        if client == "confluent":
            assert {settings[BACKOFF] for settings in transport._fetching} == {"30"}


@contextmanager
def paced(brokers, partitions):
    """Yields a kafka-python transport whose pauses end only when the clock is advanced, and that clock."""
    clock = Clock()
    with closing(live_transport_of("kafka-python")(brokers.bootstrap_servers, {})) as transport:
        transport._pacer = Pacer({BACKOFF: "60000"}, is_client_pausing=False, clock=lambda: clock.now)
        for number in range(partitions):
            transport.read(Partition(TOPIC, number, str(ID)), 0)
        yield transport, clock


def test_no_fetch_is_sent_before_a_pause_because_its_response_would_be_stale():
    with cluster(1) as brokers, paced(brokers, 1) as (transport, clock):
        brokers.add(SOURCE, b"first")
        assert transport.poll(BOUND_S)
        clock.sleep(60)
        fetcher = transport._others.consumer._fetcher
        brokers.add(SOURCE, b"second")
        assert not fetcher.fetched_records()[0]
        fetcher.send_fetches()
        wait_until(lambda: fetcher._completed_fetches, "a response is buffered")
        assert [record.value for record in transport.poll(BOUND_S)] == [b"second"]
        wait_until(lambda: not fetcher.in_flight_fetches(), "no fetch is in flight")
        assert [key for _, key in brokers.asked].count(FETCH) == 2


def test_another_brokers_response_does_not_wait_for_the_pause():
    with cluster(2) as brokers:
        brokers.leaders[TOPIC, 1] = 1
        brokers.add(SOURCE, b"first")
        brokers.add((TOPIC, 1), b"second")
        with paced(brokers, 2) as (transport, _):
            found = transport.poll(BOUND_S)
            assert len(found) == 1, "the first poll takes one record, because it does not know their size"
            found += transport.poll(BOUND_S)
    assert {record.value for record in found} == {b"first", b"second"}


def test_a_client_that_pauses_itself_is_held_back_only_while_the_broker_is_slow():
    assert pause_ms(is_client_pausing=True) == 0
    assert pause_ms(is_client_pausing=True, round_trips_ms=[1] + [900] * 20) == 50


@pytest.mark.parametrize("timeout_s", [0.0, 0.001])
def test_a_pause_does_not_exceed_the_timeout_of_a_poll(timeout_s):
    clock = Clock()
    pacer = clock.pacer()
    pacer.fetched([SMALL])
    assert (pacer.wait(timeout_s), clock.now) == (None, timeout_s)


def test_a_topic_is_active_for_a_second_after_its_last_record():
    checks = IdChecks()
    checks.came("a", 0.0)
    checks.came("b", 0.5)
    assert [checks.active(now) for now in (0.9, 1.1, 1.6)] == [{"a", "b"}, {"b"}, set()]
