"""Tests how the admin client connects to the broker."""

import pytest
from structlog.testing import capture_logs

from totalorder.common import wait_notice
from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable
from totalorder.jobs.topics import topic_admin as topics
from totalorder.streaming.driver.record_keeper import first_names


@pytest.mark.parametrize(("silence_s", "said"), [(0.1, 1), (30.0, 0)])
def test_an_absent_broker_is_named_while_it_is_waited_for(
    silence_s: float, said: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(wait_notice, "LONG_S", silence_s)
    settings = make_settings(topics=("a",), checkpoint_dir="x", bootstrap_servers="127.0.0.1:1", broker_timeout_s=1.0)
    with capture_logs() as logged, pytest.raises(BrokerUnavailable):
        topics.TopicAdmin(settings)
    line = {
        "event": "no broker yet",
        "bootstrap_servers": "127.0.0.1:1",
        "waiting_up_to_s": 1.0,
        "log_level": "warning",
    }
    assert logged == [line] * said


def test_a_log_line_names_the_first_of_many_topics() -> None:
    assert first_names({"b", "a"}) == ["a", "b"]
    names = [f"t{number:05}" for number in range(10_000)]
    assert first_names(names[:20]) == names[:20]
    assert first_names(names) == [*names[:20], "and 9,980 more"]
