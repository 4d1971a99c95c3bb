"""How the live transports space their fetches and topic id checks."""

from contextlib import closing

import pytest
from fakes.brokers import FETCH
from fakes.round_trips import BOUND_S, ID, SOURCE, TOPIC, cluster

from totalorder.errors import SettingsError
from totalorder.kafka.config import check_settings
from totalorder.kafka.factory import live_transport_of
from totalorder.kafka.fetching.limits import FetchLimits
from totalorder.kafka.fetching.link import Link
from totalorder.kafka.live import BACKOFF, IdChecks, Pacer
from totalorder.kafka.transport import Partition, Record

SLOW = [1] + [900] * 20
SMALL = Record("a", 0, 0, None, b"x", (), 0)


class Clock:
    def __init__(self):
        self.now = 0.0

    def sleep(self, seconds):
        self.now += seconds

    def pacer(self, kafka=None, *, round_trips_ms=()):
        pacer = Pacer(kafka or {}, clock=lambda: self.now, sleep=self.sleep)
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
    assert Clock().pacer(round_trips_ms=round_trips_ms).pause_s == pytest.approx(expected_ms / 1000)


@pytest.mark.parametrize("records", [[], [SMALL] * 1_000, [SMALL._replace(value=bytes(100_000))]])
def test_no_pause_follows_an_empty_or_a_large_poll(records):
    assert pause_ms(records, round_trips_ms=SLOW) == 0


@pytest.mark.parametrize("fixed_ms", [0, 30])
def test_the_users_setting_fixes_the_pause(fixed_ms):
    assert Clock().pacer({BACKOFF: str(fixed_ms)}, round_trips_ms=SLOW).pause_s == fixed_ms / 1000


@pytest.mark.parametrize("value", ["soon", "-1", "1.5", "300001"])
def test_an_invalid_pause_is_refused(value):
    with pytest.raises(SettingsError, match="not a whole number from 0 to 300000"):
        check_settings({BACKOFF: value})


@pytest.mark.broker
def test_the_users_setting_reaches_librdkafka(broker):
    with closing(live_transport_of("confluent")(broker.bootstrap_servers, {f"kafka.{BACKOFF}": 30})) as transport:
        assert transport._pacer.pause_s == 0.03
        assert {settings[BACKOFF] for settings in transport._fetching} == {"30"}


def test_the_default_client_pauses_only_the_broker_that_returned_records():
    connect = live_transport_of("kafka-python")
    with cluster(2) as brokers, closing(connect(brokers.bootstrap_servers, {f"kafka.{BACKOFF}": 300_000})) as transport:
        brokers.leaders[TOPIC, 1] = 1
        brokers.add(SOURCE, b"first")
        for number in range(2):
            transport.read(Partition(TOPIC, number, str(ID)), 0)
        assert [record.value for record in transport.poll(BOUND_S)] == [b"first"]
        brokers.add((TOPIC, 1), b"second")
        assert [record.value for record in transport.poll(BOUND_S)] == [b"second"]
        assert transport.poll(0.2) == []
        assert brokers.asked.count((0, FETCH)) == 1


def test_a_client_that_pauses_itself_is_held_back_only_while_the_broker_is_slow():
    assert pause_ms() == 0
    assert pause_ms(round_trips_ms=[1] + [900] * 20) == 50


@pytest.mark.parametrize("timeout_s", [0.0, 0.001])
def test_a_pause_does_not_exceed_the_timeout_of_a_poll(timeout_s):
    clock = Clock()
    pacer = clock.pacer(round_trips_ms=SLOW)
    pacer.fetched([SMALL])
    assert (pacer.wait(timeout_s), clock.now) == (None, timeout_s)


def test_a_topic_is_active_for_a_second_after_its_last_record():
    checks = IdChecks()
    checks.note_records("a", 0.0)
    checks.note_records("b", 0.5)
    assert [checks.active(now) for now in (0.9, 1.1, 1.6)] == [{"a", "b"}, {"b"}, set()]


@pytest.mark.parametrize(("slice_due_pause_s", "expected_s"), [(1, [5, 5, 1, 5]), (None, [5, 5, 5, 5])])
def test_the_pause_is_short_only_where_a_slice_is_due(slice_due_pause_s, expected_s):
    link = Link(("broker", 9092), None, FetchLimits(wait_ms=0, pause_s=5, slice_due_pause_s=slice_due_pause_s))
    pauses_s = []
    for now, has_slice in [(0, False), (10, True), (20, False), (30, True)]:
        link.pause(now, 1, has_slice=has_slice)
        pauses_s.append(link.ready_at - now)
    assert pauses_s == expected_s


@pytest.mark.parametrize(
    ("records", "elapsed_s", "has_slice", "expected_s"),
    [
        pytest.param(20, 0.001, True, 0.005, id="few events"),
        pytest.param(100, 1, True, 0.005, id="a burst after a quiet second"),
        pytest.param(100, 0.01, False, 0.001, id="without their slice"),
        pytest.param(60, 0.01, True, 0.02, id="6,000 events/s"),
        pytest.param(120, 0.01, True, 0.015, id="12,000 events/s"),
        pytest.param(300, 0.01, True, 0.01, id="30,000 events/s"),
    ],
)
def test_a_busy_reader_pauses_until_a_fetch_pays(records, elapsed_s, has_slice, expected_s):
    limits = FetchLimits(wait_ms=0, pause_s=0.005, slice_due_pause_s=0.001, busy_pauses_s=(0.01, 0.02))
    assert limits.pause_after(records, elapsed_s, has_slice=has_slice, is_slice_due=True) == pytest.approx(expected_s)
