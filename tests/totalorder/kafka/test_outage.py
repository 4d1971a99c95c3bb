"""How long an outage is tolerated, measured with a fake clock."""

import pytest
from harness.logs import by_us

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.errors import TAKES, OutageTimer


class Clock:
    now = 1_000.0


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    made = Clock()
    monkeypatch.setattr("totalorder.kafka.errors.time.monotonic", lambda: made.now)
    return made


def test_outage_timeout_counts_from_the_first_failed_request(clock: Clock) -> None:
    outage = OutageTimer("b:1", 60.0)
    clock.now += 300  # The application does not poll, so no request is sent.
    begun = clock.now
    while clock.now < begun + 60:
        assert outage.left_s == 60 - (clock.now - begun)
        outage.raise_if_over()
        asked, clock.now = clock.now, clock.now + 2
        if clock.now < begun + 60:
            outage.missed(asked, None)
    with pytest.raises(BrokerUnavailable, match=r"no Kafka broker at b:1 has answered for 60 s \(why\)\."):
        outage.missed(asked, ValueError("why"))
    with pytest.raises(BrokerUnavailable, match="for 60 s"):
        outage.raise_if_over()


def test_request_that_outlasts_the_outage_timeout_fails_without_a_retry_warning(
    clock: Clock, caplog: pytest.LogCaptureFixture
) -> None:
    outage = OutageTimer("b:1", 60.0)
    asked, clock.now = clock.now, clock.now + 63
    with pytest.raises(BrokerUnavailable, match="for 63 s"):
        outage.missed(asked, None)
    assert not by_us(caplog)
    outage.heard()
    outage.missed(clock.now, None)
    assert "retrying for 60 s" in caplog.text


def test_response_resets_the_outage_timer(clock: Clock) -> None:
    outage = OutageTimer("b:1", 10.0)
    outage.missed(clock.now, None)
    clock.now += 9
    outage.heard()
    outage.missed(clock.now, None)
    clock.now += 4
    outage.raise_if_over()
    assert outage.left_s == 6


def test_outage_timeout_raises_only_after_a_recent_request(clock: Clock) -> None:
    outage = OutageTimer("b:1", 60.0)
    asked, clock.now = clock.now, clock.now + 52
    outage.missed(asked, None)
    clock.now += 9  # No request was sent in the meantime, so the broker may be back.
    assert outage.left_s == -1
    outage.raise_if_over()
    assert outage.needs_probe
    with pytest.raises(BrokerUnavailable, match="for 61 s"):
        outage.missed(clock.now, None)


def test_idle_time_adds_little_to_an_outage(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    """Rare requests may hit two outages that are hours apart. A lasting outage must still time out."""
    outage = OutageTimer("b:1", 60.0)
    outage.missed(clock.now, None)
    clock.now += 10
    assert (outage.lasts_s, outage.left_s) == (10, 50)
    clock.now += 3600
    assert (outage.lasts_s, outage.left_s) == (10, 50)
    asked, clock.now = clock.now, clock.now + 2
    outage.missed(asked, None)
    assert (outage.lasts_s, outage.left_s) == (12, 48)
    clock.now += 3600
    outage.heard()
    assert "the Kafka broker at b:1 answers again, after 22 s" in caplog.text
    with pytest.raises(BrokerUnavailable, match="for 60 s"):  # noqa: PT012
        for _ in range(7):
            outage.missed(clock.now, None)
            clock.now += 3600


def test_outage_error_names_the_failed_operation(clock: Clock, caplog: pytest.LogCaptureFixture) -> None:
    outage = OutageTimer("b:1", 10.0, TAKES)
    outage.missed(clock.now, None)
    clock.now += 4
    outage.heard()
    assert by_us(caplog) == [
        "no Kafka broker at b:1 accepts records; retrying for 10 s",
        "the Kafka broker at b:1 accepts records again, after 4 s",
    ]
    asked, clock.now = clock.now, clock.now + 6
    outage.missed(asked, None)
    asked, clock.now = clock.now, clock.now + 4
    with pytest.raises(
        BrokerUnavailable, match=r"has accepted a record for 10 s \(x\[0\]\)\. Check the topic's leader"
    ):
        outage.missed(asked, "x[0]")


@pytest.mark.parametrize(("bearable_s", "after_s"), [(60.0, 5.0), (2.0, 0.5)])
def test_broker_is_probed_after_a_period_without_responses(clock: Clock, bearable_s: float, after_s: float) -> None:
    outage = OutageTimer("b:1", bearable_s)
    clock.now += after_s
    assert not outage.needs_probe
    clock.now += 0.1
    assert outage.needs_probe
    outage.heard()
    assert not outage.needs_probe
