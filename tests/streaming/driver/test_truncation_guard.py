"""The guard notices lost records of the job's input and output, also across restarts of the job."""

import contextlib
import threading
from dataclasses import replace
from types import SimpleNamespace
from uuid import UUID

import pytest
from fakes.brokers import FakeBrokers
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.storage.files import LocalStore
from totalorder.streaming.driver.truncation_guard import FILE, TruncationGuard
from totalorder.streaming.source.sampling.settings import FOR_TRUNCATIONS

TOPICS = ("orders", "shop.stamps", "shop.grants", "shop.control")


@pytest.fixture
def brokers(monkeypatch):
    monkeypatch.setattr("totalorder.streaming.source.sampling.policy.FALL_S", 0.1)
    monkeypatch.setattr(
        "totalorder.streaming.driver.truncation_guard.FOR_TRUNCATIONS", replace(FOR_TRUNCATIONS, look_ms=20)
    )
    with contextlib.closing(FakeBrokers(2)) as made:
        for number, topic in enumerate(TOPICS, 1):
            made.ids[topic], made.leaders[topic, 0], made.ends[topic, 0] = UUID(int=number), 0, 100
        yield made


@pytest.fixture
def guarding(brokers, tmp_path):
    settings = Settings(
        domain="shop", topics=["orders"], bootstrap_servers=brokers.bootstrap_servers, checkpoint_dir=str(tmp_path)
    )

    @contextlib.contextmanager
    def run():
        ids = {name: str(topic_id) for name, topic_id in brokers.ids.items()}
        record = SimpleNamespace(event_topics={"orders"}, topic_ids=ids)
        with contextlib.closing(TruncationGuard(settings, LocalStore(tmp_path))) as guard:
            guard.start(record, threading.Event())
            wait_until(lambda: len(guard._sampler.marks()) == len(TOPICS), "the first sample")
            yield guard

    return run


def until_it_fails(guard):
    wait_until(lambda: guard.check() is not None, "the guard raises")


@pytest.mark.parametrize("topic", TOPICS)
def test_a_lost_tail_stops_the_job_and_every_restart(brokers, guarding, topic):
    lost = rf"truncated: {topic}\[0\] lost offsets 60 to 99"
    with guarding() as guard:
        brokers.elect((topic, 0), 1, keeps=60, end=130)
        with pytest.raises(StateError, match=lost):
            until_it_fails(guard)
    with pytest.raises(StateError, match=lost), guarding():
        pass


def test_a_loss_while_the_job_is_down_is_noticed_and_clean_elections_are_not(brokers, guarding):
    for leader in (1, 0):
        with guarding():
            pass
        brokers.elect(("orders", 0), leader, end=brokers.ends["orders", 0] + 10)
    with guarding():
        pass
    brokers.elect(("orders", 0), 1, keeps=115, end=200)
    with pytest.raises(StateError, match="lost offsets 115 to 119"), guarding():
        pass


def test_the_offsets_of_a_deleted_topic_do_not_apply_to_its_successor(brokers, guarding, tmp_path):
    with guarding():
        pass
    brokers.ids["orders"] = UUID(int=9)
    brokers.elect(("orders", 0), 1, keeps=0, end=7)
    with guarding():
        pass
    assert str(UUID(int=1)) not in (tmp_path / FILE).read_text()


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"\xff", b'{"format": 2}', b'{"format": 1, "ends": [["orders", "x", 0, 1e99, 0]]}']
)
def test_an_unreadable_file_is_logged_and_replaced(guarding, tmp_path, content):
    (tmp_path / FILE).write_bytes(content)
    with capture_logs() as logs, guarding():
        pass
    assert [line["event"] for line in logs] == ["saved end offsets ignored"]
    assert "shop.stamps" in (tmp_path / FILE).read_text()
