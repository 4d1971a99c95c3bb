"""Tests that exactly one of several checkpoints gets the domain, however their sequencers' starts interleave."""

import json
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from threading import Barrier

import pytest
from harness.spark_job import records

from totalorder.config import Settings, make_settings
from totalorder.errors import Error, PreflightFailed
from totalorder.jobs.storage.checkpoint_lock import LOCK
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.control import Claim, claim_in, encode_claim
from totalorder.streaming.checkpoint.directory import RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.driver import claims
from totalorder.streaming.driver.preflight import NewTopic, own_topics
from totalorder.streaming.runner import Sequencer

pytestmark = pytest.mark.broker
ANOTHERS = "belongs to another checkpoint: .* by the checkpoint with identity"


class Starts:
    """Starts sequencers of one domain, up to the point where Spark would start."""

    def __init__(self, servers: str, domain: str, topic: str, root: Path) -> None:
        self.given: dict[str, object] = {
            "domain": domain,
            "bootstrap_servers": servers,
            "topics": (topic,),
            "stamps_partitions": 2,
        }
        self.root = root
        self.control = f"{domain}.control"

    def settings(self, name: str, **more: object) -> Settings:
        return make_settings(**self.given | more, checkpoint_dir=str(self.root / name))

    def start(self, name: str) -> DomainRecord:
        """Returns the sequencer's domain record, or raises the reason why it may not run."""
        sequencer = Sequencer(self.settings(name))
        try:
            sequencer._prepare()
        finally:
            sequencer._release()
        return self.record(name)

    def refused(self, name: str, holder: DomainRecord) -> None:
        with pytest.raises(PreflightFailed, match=f"{ANOTHERS} {holder.identity}"):
            self.start(name)

    def record(self, name: str) -> DomainRecord:
        return DomainRecord.decode((self.root / name / RECORD).read_text(encoding="utf-8"), name)

    def files(self, name: str) -> list[str]:
        return [path.name for path in (self.root / name).iterdir()]

    def claims(self) -> Sequence[Claim | None]:
        return [claim_in(record.value) for record in records(self.settings("x").bootstrap_servers, self.control)]

    def send(self, *values: bytes) -> None:
        """Writes to the control topic, creating it if necessary."""
        with kafka_clients.producer(self.settings("x").bootstrap_servers) as producer:
            for value in values:
                producer.send(self.control, value=value, partition=0).get(30)


@pytest.fixture
def starts(
    broker: LocalBroker, new_topic: Callable[..., str], unique_name: Callable[[str], str], tmp_path: Path
) -> Starts:
    return Starts(broker.bootstrap_servers, unique_name("claim"), new_topic("a"), tmp_path)


class Killed(BaseException):
    """Simulates a kill: no `except Exception` handler catches it."""


@contextmanager
def before_claiming(monkeypatch: pytest.MonkeyPatch, happens: Callable[[], object]) -> Iterator[None]:
    """Calls `happens` when the next start has passed its checks and is about to write its claim."""
    real = claims.hold

    def hold(settings: Settings, record: DomainRecord) -> object:
        monkeypatch.setattr(claims, "hold", real)
        happens()
        return real(settings, record)

    monkeypatch.setattr(claims, "hold", hold)
    yield
    assert claims.hold is real


def kill() -> None:
    raise Killed


def test_one_of_several_simultaneous_starts_gets_the_domain(starts: Starts) -> None:
    names = ["p", "q", "r"]
    together = Barrier(len(names))

    def start(name: str) -> DomainRecord | Error:
        together.wait(30)
        try:
            return starts.start(name)
        except Error as error:
            return error

    with ThreadPoolExecutor(len(names)) as threads:
        results = dict(zip(names, threads.map(start, names), strict=True))
    holders = [name for name, result in results.items() if isinstance(result, DomainRecord)]
    assert len(holders) == 1, results
    holder = starts.record(holders[0])
    for name, result in results.items():
        if name not in holders:
            assert isinstance(result, PreflightFailed)
            assert holder.identity in str(result)
            assert starts.files(name) == [LOCK]
            starts.refused(name, holder)
            assert starts.files(name) == [LOCK]
    assert starts.start(holders[0]) == holder


def test_a_second_one_is_refused_before_it_writes_anything_and_the_first_starts_again(starts: Starts) -> None:
    first = starts.start("first")
    for _ in range(2):
        starts.refused("second", first)
    assert starts.files("second") == [LOCK]
    assert starts.start("first") == first
    assert starts.claims() == [Claim(incarnation=1, owner=first.identity)]
    assert first.claim == 0


def test_job_that_claims_between_the_check_and_the_claim_of_another_wins(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    with before_claiming(monkeypatch, lambda: starts.start("quick")), pytest.raises(PreflightFailed, match=ANOTHERS):
        starts.start("slow")
    quick = starts.record("quick")
    assert starts.files("slow") == [LOCK]
    assert [claim and claim.owner == quick.identity for claim in starts.claims()] == [True, False]
    starts.refused("slow", quick)
    assert starts.start("quick") == quick


def test_job_killed_before_its_claim_can_lose_the_domain(starts: Starts, monkeypatch: pytest.MonkeyPatch) -> None:
    with before_claiming(monkeypatch, kill), pytest.raises(Killed):
        starts.start("killed")
    killed = starts.record("killed")
    assert killed.claim is None
    with before_claiming(monkeypatch, lambda: starts.start("other")), pytest.raises(PreflightFailed, match=ANOTHERS):
        starts.start("killed")
    starts.refused("killed", starts.record("other"))
    assert starts.record("killed").identity == killed.identity


def test_job_killed_after_its_claim_keeps_the_domain(starts: Starts) -> None:
    begun = starts.start("killed")
    path = starts.root / "killed" / RECORD
    content = json.loads(path.read_text(encoding="utf-8"))
    del content["claim"]  # The field is absent before the claim's offset is saved, and in older records.
    path.write_text(json.dumps(content), encoding="utf-8")
    starts.refused("other", begun)
    assert starts.start("killed") == begun
    assert len(starts.claims()) == 1


def test_no_other_record_on_control_takes_the_domain(starts: Starts, broker: LocalBroker) -> None:
    junk = [b"", b"claim", b'{"kind":"claim"}', json.dumps({"v": 1, "kind": "claim", "owner": "x"}).encode()]
    later = encode_claim(Claim(incarnation=2, owner="other"))
    with kafka_clients.admin(broker.bootstrap_servers) as admin:
        (wanted,) = [made for made in own_topics(starts.settings("x")) if made.name == starts.control]
        admin.create_topics({wanted.name: {"num_partitions": 1, "configs": dict(wanted.configs)}})
    starts.send(*junk, later)
    holder = starts.start("holder")
    assert holder.claim == len(junk) + 1
    starts.send(encode_claim(Claim(incarnation=1, owner="other")), *junk)
    assert starts.start("holder") == holder
    starts.refused("other", holder)


def test_job_whose_domain_was_taken_over_does_not_start(starts: Starts) -> None:
    holder = starts.start("holder")
    starts.send(encode_claim(Claim(incarnation=3, owner="nobody")))
    assert starts.start("holder") == holder
    starts.send(encode_claim(Claim(incarnation=2, owner="recovered")))
    with pytest.raises(PreflightFailed, match="taken over: the checkpoint with identity recovered"):
        starts.start("holder")


def test_concurrently_created_topics_are_accepted_only_if_they_match(
    starts: Starts, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = TopicAdmin.create

    def create(topics: TopicAdmin, wanted: Iterable[NewTopic]) -> None:
        monkeypatch.setattr(TopicAdmin, "create", real)
        of_another = own_topics(starts.settings("x", stamps_partitions=3))
        topics.create(made for made in of_another if made.name.endswith((".control", ".stamps")))
        topics.create(wanted)

    monkeypatch.setattr(TopicAdmin, "create", create)
    with pytest.raises(PreflightFailed, match=r"1 problem:\n.*partition count: .*stamps has 3 and must have 2"):
        starts.start("first")
    assert starts.files("first") == [LOCK]
    assert starts.claims() == []


def test_a_topic_that_cannot_be_made_is_named(starts: Starts) -> None:
    settings = starts.settings("x", topic_settings={"replication_factor": 7})
    topics = TopicAdmin(settings)
    try:
        with pytest.raises(Error, match=r"1 problem:\n.*refuses to create .*factor of 7.*--replication-factor"):
            topics.create(own_topics(settings))
    finally:
        topics.close()
