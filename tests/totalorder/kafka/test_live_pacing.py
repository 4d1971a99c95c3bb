"""How the live transports space their fetches and topic id checks."""

from contextlib import closing

import pytest

from totalorder.errors import SettingsError
from totalorder.kafka.config import check_settings
from totalorder.kafka.factory import CLIENTS, live_transport_of
from totalorder.kafka.live import BACKOFF, IdChecks, Pacer
from totalorder.kafka.transport import Record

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
