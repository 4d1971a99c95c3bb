"""Tests that the driver requests snapshots, marks the complete ones and deletes the obsolete ones."""

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import structlog
from harness.secure_broker import ACLS, LOGIN, USER, SecureBroker
from harness.spark_job import records
from kafka import KafkaAdminClient
from kafka.admin import ACL, ACLFilter, ACLOperation, ACLPermissionType, ResourcePattern, ResourceType
from structlog.testing import capture_logs
from waiting import wait_until

from totalorder.config import make_settings
from totalorder.errors import BrokerUnavailable, Error
from totalorder.jobs.storage.files import LocalStore
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.log import writer
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.snapshot import SnapshotMark, decode_mark
from totalorder.sequencer.wire.control import claim_in
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.driver import claims, log_reader
from totalorder.streaming.driver.preflight import own_topics
from totalorder.streaming.driver.snapshots import EVERY_S, FIRST_S, Snapshots
from totalorder.streaming.query.progress import BatchProgress

pytestmark = pytest.mark.broker


class Driver:
    """A driver with the test in the role of Spark: `planned` writes Spark's log, and `over` finishes a batch."""

    def __init__(
        self, broker: LocalBroker, domain: str, root: Path, *, login: str = "", kafka: dict[str, str] | None = None
    ) -> None:
        """Connects to the plaintext port, or to the port of `login` with the given settings."""
        self.now_s, self._plain = 1_000.0, broker.bootstrap_servers
        self.settings = make_settings(
            domain=domain,
            bootstrap_servers=login or broker.bootstrap_servers,
            kafka=kafka or {},
            topics=("events",),
            stamps_partitions=2,
            checkpoint_dir=str(root),
        )
        self.names, self.store = self.settings.own_topics, LocalStore(root)
        self.topics = TopicAdmin(self.settings)
        self.topics.create(own_topics(self.settings))
        self.record = DomainRecord.begin(
            self.settings,
            topics=[EventTopic(name="events", topic_id="id-e", starts={1: 5})],
            own_ids={self.names.control: "id-c"},
        )
        claims.hold(self.settings, self.record)
        self.made = Snapshots(self.settings, structlog.get_logger(), now_s=lambda: self.now_s)

    def advance(self) -> None:
        self.made.advance(self.record, self.store, self.topics)

    def planned(self, number: int) -> None:
        end = BatchEnd(cut=number + 1, order=0, ends={0: (number,), 1: (10, 20)})
        lines = ["v1", json.dumps({"batchTimestampMs": 7}), json.dumps(end.encode())]
        self.store.write(f"query/offsets/{number}", "\n".join(lines))

    def over(self, number: int, asked_at: int | None = None) -> None:
        figures: dict[str, Any] = {"batch": number + 1, "asked_at": asked_at}
        self.made.note(
            BatchProgress(planned=number, figures=figures, durations_ms={}, looks={}, cuts=1, trigger_events=0)
        )

    def asks(self) -> list[int]:
        """Returns the offsets of the snapshot requests, which are all claims but the first."""
        found = records(self._plain, self.names.control)
        return [record.offset for record in found if claim_in(record.value) is not None][1:]

    def told(self) -> list[SnapshotMark | None]:
        found = [(record.value, dict(record.headers)) for record in self.state()]
        return [decode_mark(*one, self.settings.domain) for one in found if one[1]["kind"] != b"probe"]

    def state(self) -> list[Any]:
        return list(records(self._plain, self.names.state))

    def part(self) -> None:
        """Writes a snapshot part as a worker would. The driver must skip it."""
        writer.write(self.settings, self.names.state, b"x", [("kind", b"part"), ("version", b"1")])


@pytest.fixture
def driver(broker: LocalBroker, unique_name: Callable[[str], str], tmp_path: Path) -> Driver:
    return Driver(broker, unique_name("snapshots"), tmp_path)


def test_snapshot_is_requested_after_a_minute_and_then_every_ten_unless_idle(driver: Driver) -> None:
    driver.now_s += FIRST_S
    assert not driver.made.is_due, "there was no batch yet"
    driver.over(0)
    assert driver.made.is_due
    driver.advance()
    (asked_at,) = driver.asks()
    assert not driver.made.is_due
    driver.planned(1)
    driver.over(1, asked_at - 1)
    assert not driver.made.is_due, "that was another request"
    driver.over(1, asked_at)
    assert driver.made.is_due
    driver.advance()
    driver.now_s += EVERY_S
    assert not driver.made.is_due, "there has been no batch since"
    driver.over(2)
    assert driver.made.is_due
    driver.advance()
    assert len(driver.asks()) == 2
    driver.now_s += EVERY_S
    assert driver.made.is_due, "an unanswered request is repeated"


def test_mark_records_all_offsets_and_older_snapshots_are_deleted(driver: Driver) -> None:
    writer.write(driver.settings, driver.names.stamps, b"before")
    for number in (0, 1):
        driver.over(number)
        driver.advance()
        writer.write(driver.settings, driver.names.stamps, b"the batch")
        driver.part()
        driver.planned(number)
        driver.over(number, driver.asks()[-1])
        driver.advance()
        part, mark = driver.told()
        assert part is None
        assert mark == SnapshotMark(
            domain=driver.settings.domain,
            incarnation=1,
            batch=number + 1,
            cut=number + 1,
            ends={
                Source(driver.names.control, "id-c", 0): number,
                Source("events", "id-e", 0): 10,
                Source("events", "id-e", 1): 20,
            },
            starts={Source("events", "id-e", 1): 5},
            topic_order=driver.record.orders[0],
            stamps_begins=(1 + number, 0),
            stamps_ends=(2 + number, 0),
        )


def test_mark_has_no_stamps_ends_if_a_later_batch_is_planned(driver: Driver) -> None:
    driver.over(0)
    driver.advance()
    driver.planned(0)
    driver.planned(1)
    driver.over(0, driver.asks()[0])
    driver.advance()
    (mark,) = driver.told()
    assert mark is not None
    assert mark.stamps_ends is None


def test_snapshot_is_skipped_if_spark_has_purged_its_offset_log_entry(driver: Driver) -> None:
    driver.part()
    driver.over(0)
    driver.advance()
    driver.over(0, driver.asks()[0])
    with capture_logs() as logs:
        driver.advance()
    assert [(line["event"], line["batch"]) for line in logs] == [("snapshot left out", 1)]
    assert driver.told() == [None]
    assert not driver.made.is_due
    driver.now_s += EVERY_S
    assert driver.made.is_due


def test_failure_to_delete_older_snapshots_is_logged_and_tolerated(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver.over(0)
    driver.advance()
    driver.planned(0)
    driver.over(0, driver.asks()[0])

    def refuse(*_: object) -> None:
        raise Error("not allowed")

    monkeypatch.setattr(driver.topics, "trim", refuse)
    with capture_logs() as logs:
        driver.advance()
    assert [line["event"] for line in logs] == ["older snapshots stay"]
    assert len(driver.told()) == 1


def test_snapshot_is_retried_after_a_broker_outage(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    driver.over(0)
    driver.advance()
    driver.planned(0)
    driver.over(0, driver.asks()[0])

    def away(*_: object) -> None:
        raise BrokerUnavailable("away")

    with monkeypatch.context() as patched:
        patched.setattr(writer, "write", away)
        with pytest.raises(BrokerUnavailable):
            driver.advance()
    assert not driver.made.is_due
    driver.now_s += 10
    assert driver.made.is_due
    driver.advance()
    assert len(driver.told()) == 1


def test_topics_are_trimmed_up_to_an_offset(driver: Driver, kafka_admin: KafkaAdminClient) -> None:
    for _ in range(3):
        driver.part()
    driver.topics.trim(driver.names.state, 2)
    assert len(driver.state()) == 1
    assert driver.names.state in kafka_admin.list_topics()


def test_unwritable_state_topic_is_logged_and_no_snapshot_is_requested(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the batch that writes the snapshot would never finish."""

    def refuse(settings: object, topic: str, *_: object) -> int:
        assert topic == driver.names.state
        raise Error("not allowed")

    driver.over(0)
    with monkeypatch.context() as patched, capture_logs() as logs:
        patched.setattr(writer, "write", refuse)
        driver.advance()
    assert [(line["event"], line["reason"]) for line in logs] == [("no snapshot", "not allowed")]
    assert driver.asks() == []
    assert not driver.made.is_due
    driver.now_s += EVERY_S
    assert driver.made.is_due


# --- with ACLs --------------------------------------------------------------------------------------------------------


class Acls:
    """The ACLs of `USER` on a domain's topics: those that docs/operations/security.md gives the sequencer."""

    def __init__(self, admin: KafkaAdminClient, names: DomainTopics) -> None:
        self._admin = admin
        read_and_written = (names.control, names.stamps, names.grants, names.cuts, names.state)
        for topic in read_and_written:
            for operation in (ACLOperation.READ, ACLOperation.WRITE):
                self.let(operation, topic)
        self.let(ACLOperation.DELETE, names.state)
        everything = ResourcePattern(ResourceType.TOPIC, "*")
        for operation in (ACLOperation.CREATE, ACLOperation.DESCRIBE, ACLOperation.DESCRIBE_CONFIGS):
            self._add(operation, everything, ACLPermissionType.ALLOW)

    def let(self, operation: ACLOperation, topic: str, permission: ACLPermissionType = ACLPermissionType.ALLOW) -> None:
        self._add(operation, ResourcePattern(ResourceType.TOPIC, topic), permission)

    def deny(self, operation: ACLOperation, topic: str) -> None:
        self.let(operation, topic, ACLPermissionType.DENY)

    def _add(self, operation: ACLOperation, pattern: ResourcePattern, permission: ACLPermissionType) -> None:
        made = self._admin.create_acls([ACL(f"User:{USER}", "*", operation, permission, pattern)])
        assert not made["failed"]
        # The controller confirms an ACL before the broker applies it.
        created = ACLFilter(f"User:{USER}", "*", operation, permission, pattern)
        wait_until(lambda: self._admin.describe_acls(created)[0], "the broker has the ACL")


@pytest.fixture(scope="module")
def strict() -> Iterator[SecureBroker]:
    with SecureBroker(settings=ACLS) as running:
        yield running


@pytest.fixture
def restricted(
    strict: SecureBroker, unique_name: Callable[[str], str], tmp_path: Path
) -> Iterator[tuple[Driver, Acls]]:
    """A driver with the permissions from the table in docs/operations/security.md."""
    domain = unique_name("acls")
    with kafka_clients.admin(strict.bootstrap_servers) as admin:
        acls = Acls(admin, DomainTopics(domain=domain))
        yield Driver(strict, domain, tmp_path, login=strict.login, kafka=LOGIN), acls


def snapshot(driver: Driver) -> list[Any]:
    """Takes one snapshot and returns the log."""
    with capture_logs() as logs:
        driver.over(0)
        driver.advance()
        driver.planned(0)
        driver.over(0, next(iter(driver.asks()), None))
        driver.advance() if driver.made.is_due else None
    return logs


def test_sequencer_acls_are_sufficient_for_snapshots(restricted: tuple[Driver, Acls]) -> None:
    driver, _ = restricted
    assert snapshot(driver) == []
    assert len(driver.told()) == 1
    assert len(driver.state()) == 1, "the probe is removed"


def test_denied_write_acl_on_state_is_logged_and_no_snapshot_is_requested(restricted: tuple[Driver, Acls]) -> None:
    driver, acls = restricted
    acls.deny(ACLOperation.WRITE, driver.names.state)
    (line,) = snapshot(driver)
    assert (line["event"], line["topic"]) == ("no snapshot", driver.names.state)
    assert "Allow the sequencer to read and write this topic" in line["remedy"]
    assert driver.asks() == []


def test_denied_delete_acl_on_state_is_logged_and_the_snapshot_is_written(
    restricted: tuple[Driver, Acls],
) -> None:
    driver, acls = restricted
    acls.deny(ACLOperation.DELETE, driver.names.state)
    (line,) = snapshot(driver)
    assert (line["event"], line["topic"]) == ("older snapshots stay", driver.names.state)
    assert len(driver.told()) == 1


def test_denied_read_acl_on_state_fails_recovery(restricted: tuple[Driver, Acls]) -> None:
    """Recovery must not treat a snapshot that it may not read as if it did not exist."""
    driver, acls = restricted
    assert snapshot(driver) == []
    acls.deny(ACLOperation.READ, driver.names.state)
    with pytest.raises(Error, match=driver.names.state) as told:
        log_reader.marks(driver.settings, 1)
    assert not isinstance(told.value, BrokerUnavailable)
