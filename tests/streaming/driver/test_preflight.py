"""Tests each preflight check, and that all problems are reported together."""

from collections.abc import Mapping
from dataclasses import replace

import pytest

from totalorder.config import DAY_MS, Settings, make_settings
from totalorder.errors import PreflightFailed, StateError
from totalorder.jobs.topics.facts import TopicFacts
from totalorder.jobs.topics.output_tail import OutputTail, Tail
from totalorder.sequencer.wire.control import Renewed
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.directory import CheckpointFacts
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic, RecoveryPoint
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.driver import preflight
from totalorder.streaming.driver.claims import FirstClaim
from totalorder.streaming.driver.preflight import Facts
from totalorder.streaming.driver.start_offsets import first_topics

SAFE = {"cleanup.policy": "delete"}
NEW = CheckpointFacts(record=None, planned=-1, committed=-1, next_offsets={}, planned_offsets={}, planned_ms=0)
NOTHING = OutputTail()
CONTROL = Source("d.control", "id-d.control", 0)
SOURCES = (Source("a", "id-a", 0), Source("b", "id-b", 0), Source("b", "id-b", 1), CONTROL)
READ = dict.fromkeys(SOURCES, 5)


def settings(**more: object) -> Settings:
    return make_settings(**{"domain": "d", "topics": ("a", "b"), "checkpoint_dir": "/ckpt", **more})


def topic(topic_id: str, earliest: int = 0, latest: int = 0, parts: int = 1, **configs: str) -> TopicFacts:
    return TopicFacts(
        topic_id=topic_id,
        earliest=dict.fromkeys(range(parts), earliest),
        latest=dict.fromkeys(range(parts), latest),
        configs={**SAFE, **{key.replace("_", "."): value for key, value in configs.items()}},
    )


def own(given: Settings, latest: int = 0) -> dict[str, TopicFacts]:
    return {
        made.name: TopicFacts(
            topic_id=f"id-{made.name}",
            earliest=dict.fromkeys(range(made.partitions), 0),
            latest=dict.fromkeys(range(made.partitions), latest),
            configs=made.configs,
        )
        for made in preflight.own_topics(given)
    }


def events() -> dict[str, TopicFacts]:
    return {"a": topic("id-a", latest=10), "b": topic("id-b", latest=10, parts=2)}


def begun(given: Settings, **more: object) -> CheckpointFacts:
    """Returns a checkpoint that has read 5 records of each partition and plans to read up to 7."""
    own_ids = {name: facts.topic_id for name, facts in own(given).items()}
    topics = [EventTopic(name=name, topic_id=facts.topic_id) for name, facts in events().items()]
    record = DomainRecord.begin(given, topics=topics, own_ids=own_ids)
    facts = CheckpointFacts(
        record=record,
        planned=3,
        committed=2,
        next_offsets={**READ, CONTROL: 0},
        planned_offsets=dict.fromkeys(SOURCES, 7),
        planned_ms=1004,
        planned_cut=4,
    )
    return replace(facts, **more)  # type: ignore[arg-type]


def wrote(batch: int, read: int = 5, answered: tuple[int, int] = (0, -1)) -> OutputTail:
    """Returns the output of batches up to `batch`, one millisecond apart, that read `read` records per partition."""
    tails = {part: Tail(batch=batch, time_ms=1000 + batch, digest="d") for part in range(4)}
    return OutputTail(tails=tails, next_offsets=dict.fromkeys(SOURCES[:3], read), answered=answered)


def problems(
    given: Settings,
    topics: Mapping[str, TopicFacts],
    checkpoint: CheckpointFacts = NEW,
    written: OutputTail = NOTHING,
    claim: FirstClaim | None = None,
) -> str:
    facts = Facts(topics=topics, checkpoint=checkpoint, written=written, claim=claim)
    try:
        preflight.check(given, facts)
    except PreflightFailed as failed:
        return str(failed)
    return ""


def test_a_first_start_creates_the_domains_topics() -> None:
    given = settings()
    facts = Facts(topics=events(), checkpoint=NEW, written=NOTHING, claim=None)
    preflight.check(given, facts)
    made = {new.name: new for new in preflight.missing_own(given, facts)}
    assert made.keys() == given.own_topics.own()
    assert made["d.control"].configs["retention.ms"] == made["d.state"].configs["retention.ms"] == "-1"
    assert made["d.grants"].configs["cleanup.policy"] == "compact"
    assert int(made["d.grants"].configs["min.compaction.lag.ms"]) >= int(made["d.stamps"].configs["retention.ms"])
    assert made["d.stamps"].partitions == given.stamps_partitions
    assert made["d.receipts"] == replace(made["d.stamps"], name="d.receipts")
    assert made["d.cuts"] == replace(made["d.stamps"], name="d.cuts", partitions=1)


def test_a_later_start_is_quiet() -> None:
    given = settings()
    assert problems(given, {**own(given, latest=9), **events()}, begun(given), wrote(3)) == ""


def test_stamps_kept_for_ever_are_never_outlived_by_compaction() -> None:
    given = settings(topic_settings={"stamps_retention_ms": -1})
    (grants,) = [made for made in preflight.own_topics(given) if made.name == "d.grants"]
    assert int(grants.configs["min.compaction.lag.ms"]) > 100 * 365 * DAY_MS


@pytest.mark.parametrize("starting", ["earliest", "latest"])
def test_starting_offsets_are_resolved_in_the_domain_record(starting: str) -> None:
    given = settings(starting_offsets=starting)
    first = first_topics(given, events())
    record = DomainRecord.begin(given, topics=first, own_ids={})
    assert record.starts == ({} if starting == "earliest" else dict.fromkeys(SOURCES[:3], 10))
    assert record.topic_ids == {"a": "id-a", "b": "id-b"}


def test_all_problems_are_reported_together() -> None:
    said = problems(settings(), {})
    assert "2 problems" in said
    assert "Topic does not exist: a" in said
    assert "Topic does not exist: b" in said


@pytest.mark.parametrize("policy", ["compact", "compact,delete"])
def test_compacted_topics_are_admitted_and_stay_admitted(policy: str) -> None:
    given, compacted = settings(), topic("id-b", latest=10, cleanup_policy=policy, min_compaction_lag_ms="1")
    facts = Facts(topics={**events(), "b": compacted}, checkpoint=NEW, written=NOTHING, claim=None)
    preflight.check(given, facts)
    assert [first.name for first in first_topics(given, facts.topics)] == ["a", "b"]
    preflight.check(given, replace(facts, topics={**own(given), **facts.topics}, checkpoint=begun(given)))
    assert not list(preflight.validate_new("b", compacted))


def test_a_topic_that_is_compacted_without_a_lag_stops_a_new_domain_but_no_restart() -> None:
    given, compacted = settings(), topic("id-b", latest=10, cleanup_policy="compact")
    facts = Facts(topics={**events(), "b": compacted}, checkpoint=NEW, written=NOTHING, claim=None)
    with pytest.raises(PreflightFailed, match=r"--topic b --add-config min\.compaction\.lag\.ms"):
        preflight.check(given, facts)
    preflight.check(given, replace(facts, topics={**own(given), **facts.topics}, checkpoint=begun(given)))


def test_only_a_compacted_topic_with_a_short_lag_is_a_risk() -> None:
    assert "min.compaction.lag.ms is 0" in preflight.compaction_risk(topic("id-a", cleanup_policy="compact"))
    assert not preflight.compaction_risk(topic("id-a", cleanup_policy="compact", min_compaction_lag_ms=str(DAY_MS)))
    assert not preflight.compaction_risk(topic("id-a"))


@pytest.mark.parametrize(
    ("name", "changed", "says"),
    [
        ("d.stamps", {"cleanup.policy": "compact"}, "must have delete"),
        ("d.grants", {"cleanup.policy": "delete"}, "must have compact"),
        ("d.receipts", {"cleanup.policy": "compact"}, "must have delete"),
        ("d.cuts", {"cleanup.policy": "compact"}, "must have delete"),
        ("d.control", {"retention.ms": "604800000"}, "Retention must be unlimited"),
        ("d.control", {"cleanup.policy": "compact"}, "must have delete"),
        ("d.state", {"retention.bytes": "1000"}, "Retention must be unlimited"),
        ("d.state", {"cleanup.policy": "compact"}, "must have delete"),
    ],
)
def test_own_topics_with_other_settings(name: str, changed: dict[str, str], says: str) -> None:
    given = settings()
    topics = {**own(given), **events()}
    topics[name] = replace(topics[name], configs={**topics[name].configs, **changed})
    assert says in problems(given, topics)


def test_own_topics_with_other_partitions() -> None:
    given = settings()
    topics = {**own(settings(stamps_partitions=2)), **events()}
    assert "partition count: d.stamps has 2 and must have 4" in problems(given, topics)


def test_a_lost_checkpoint_never_restarts_the_clocks() -> None:
    given = settings()
    assert "sequence numbers would restart at 1" in problems(
        given, {**own(given, latest=7), **events()}, written=wrote(3)
    )


def test_a_checkpoint_without_a_domain_record_is_refused() -> None:
    given = settings()
    assert "no domain.json" in problems(given, events(), replace(NEW, planned=4))


def test_a_checkpoint_of_another_domain_is_refused() -> None:
    other = settings(domain="e")
    said = problems(settings(), {**own(settings()), **events()}, begun(other))
    assert "domain is 'd', but the checkpoint has 'e'" in said
    assert "1 problem" in said


@pytest.mark.parametrize(
    ("name", "value"),
    [("min_subscriptions", 2), ("topic_by", "key"), ("keyframe_every", 7), ("stamps_partitions", 8)],
)
def test_fixed_settings(name: str, value: object) -> None:
    was = settings()
    said = problems(settings(**{name: value}), {**own(was), **events()}, begun(was))
    assert f"{name} is {value!r}, but the checkpoint has" in said


def test_a_recreated_topic_even_one_grown_past_its_old_end() -> None:
    given = settings(on_topic_deleted="stop")
    topics = {**own(given), **events(), "a": topic("another", latest=500)}
    assert "Topic was deleted and recreated: a has id" in problems(given, topics, begun(given))


def test_own_topics_lost_or_recreated() -> None:
    given = settings()
    topics = {**own(given), **events()}
    del topics["d.stamps"]
    topics["d.grants"] = replace(topics["d.grants"], topic_id="another")
    said = problems(given, topics, begun(given))
    assert "Topic was deleted: the checkpoint needs d.stamps." in said
    assert "Topic was deleted and recreated: d.grants has id" in said


def test_a_topic_taken_out_of_the_settings_or_deleted() -> None:
    given = settings()
    topics = {**own(given), **events()}
    assert "removed from the settings: the domain still reads b." in problems(
        settings(topics=("a",)), topics, begun(given)
    )
    del topics["b"]
    stopping = settings(on_topic_deleted="stop")
    assert "Topic was deleted: the checkpoint needs b." in problems(stopping, topics, begun(stopping))


@pytest.mark.parametrize("again", [False, True])
def test_deleted_topic_is_dropped_from_the_active_topics(again: bool) -> None:
    given, topics = settings(), {**own(settings()), **events()}
    del topics["a"]
    if again:
        topics["a"] = topic("another", latest=2)
    checkpoint = begun(given)
    assert problems(given, topics, checkpoint) == ""
    assert checkpoint.record is not None
    present = {name: facts.topic_id for name, facts in topics.items()}
    (left,) = preflight.deleted(checkpoint.record, present)
    assert left.topic_id == "id-a"
    record = checkpoint.record.leaving({"id-a"}, "gone")
    assert preflight.deleted(record, present) == ()
    facts = Facts(topics=topics, checkpoint=replace(checkpoint, record=record), written=NOTHING, claim=None)
    assert preflight.validate_selected(given, facts) == (("a",) if again else (), {})


def test_stamped_offsets_of_a_deleted_topic_are_not_checked() -> None:
    """Later batches omit the topic, so no planned batch reaches the offsets that its stamps have."""
    given, topics = settings(), {**own(settings(), latest=9), **events()}
    checkpoint = begun(given, planned_offsets=dict.fromkeys(SOURCES[1:], 7), next_offsets=dict.fromkeys(SOURCES[1:], 5))
    assert "an old copy" in problems(given, topics, checkpoint, wrote(3))
    assert checkpoint.record is not None
    del topics["a"]
    left = replace(checkpoint, record=checkpoint.record.leaving({"id-a"}, "retired"))
    assert problems(given, topics, left, wrote(3)) == ""


def test_a_topic_that_was_retired_may_be_there_and_not_be_selected() -> None:
    given, topics = settings(topics=("a",)), {**own(settings()), **events()}
    checkpoint = begun(settings())
    assert checkpoint.record is not None
    left = replace(checkpoint, record=checkpoint.record.leaving({"id-b"}, "retired"))
    assert problems(given, topics, left) == ""
    facts = Facts(topics=topics, checkpoint=left, written=NOTHING, claim=None)
    assert preflight.validate_selected(settings(), facts) == ((), {}), "it is never admitted again"


def test_retention_passed_the_checkpoint() -> None:
    given = settings()
    topics = {**own(given), **events(), "a": topic("id-a", earliest=8, latest=10)}
    assert "removed before they were stamped: a[0], offsets 5 to 7" in problems(given, topics, begun(given))
    topics["a"] = topic("id-a", earliest=5, latest=10)
    assert problems(given, topics, begun(given)) == ""


@pytest.mark.parametrize("name", ["a", "d.control"])
def test_on_data_loss_record_tolerates_retention_except_on_control(name: str) -> None:
    given = settings(on_data_loss="record")
    topics = {**own(given), **events()}
    topics[name] = replace(topic(f"id-{name}", earliest=8, latest=10), configs=topics[name].configs)
    said = problems(given, topics, begun(given))
    assert ("offsets" in said) == (name == "d.control")


def test_lost_range_starts_at_the_offset_of_the_next_batch() -> None:
    """Only active topics count, and only losses that are not yet in the domain record."""
    given = settings()
    checkpoint = begun(given)
    assert checkpoint.record is not None
    topics = {"a": topic("id-a", earliest=8, latest=10), "b": topic("id-b", earliest=5, latest=10, parts=3)}
    a, new = SOURCES[0], Source("b", "id-b", 2)
    lost = preflight.losses(checkpoint.record, topics, checkpoint.next_offsets)
    assert lost == {a: (5, 8), new: (0, 5)}
    record = checkpoint.record.losing(lost)
    assert preflight.losses(record, topics, checkpoint.next_offsets) == {}
    topics["a"] = topic("id-a", earliest=9, latest=10)
    more = preflight.losses(record, topics, checkpoint.next_offsets)
    assert more == {a: (8, 9)}
    assert record.losing(more).lost == {a: (5, 9), new: (0, 5)}
    begun_later = record.losing({a: (20, 22)})
    assert begun_later.lost[a] == (20, 22)
    topics["a"] = topic("another", earliest=9, latest=10)
    assert preflight.losses(record, topics, checkpoint.next_offsets) == {}
    facts = {**own(given), **events(), "a": topic("id-a", earliest=8, latest=10)}
    assert problems(given, facts, replace(checkpoint, record=record)) == "", "a recorded loss does not stop the job"


@pytest.mark.parametrize("begins", [5, 6, 7])
def test_planned_batch_with_lost_offsets_is_replanned_unless_partly_written(begins: int) -> None:
    given = settings()
    checkpoint = begun(given)
    assert checkpoint.record is not None

    def anew(written: OutputTail, planned: int = 3) -> bool:
        lost = {SOURCES[0]: (begins, 9)}
        facts = replace(checkpoint, planned=planned)
        return preflight.must_replan(given, checkpoint.record, lost, facts, written)  # type: ignore[arg-type]

    takes = begins < 7
    assert anew(wrote(2)) == takes
    assert not anew(wrote(2), planned=2)
    for half_written in (wrote(3, read=6), wrote(2, answered=(3, 0))):
        if takes:
            with pytest.raises(
                StateError, match=rf"partly written .* a\[0\], offsets {begins} to 8.*totalorder recover"
            ):
                anew(half_written)
        else:
            assert not anew(half_written)


def test_retention_before_the_first_batch_counts_from_the_start() -> None:
    given = settings()
    checkpoint = begun(given, committed=-1, planned=-1, next_offsets={})
    assert checkpoint.record is not None
    begins_later = EventTopic(name="a", topic_id="id-a", starts={0: 3})
    record = replace(checkpoint.record, topics=(begins_later, *checkpoint.record.topics[1:]))
    checkpoint = replace(checkpoint, record=record)
    topics = {**own(given), **events(), "a": topic("id-a", earliest=3, latest=10)}
    assert problems(given, topics, checkpoint) == ""
    topics["a"] = topic("id-a", earliest=4, latest=10)
    assert "removed before they were stamped: a[0], offsets 3 to 3" in problems(given, topics, checkpoint)


def test_a_topic_that_was_cut_short() -> None:
    given = settings()
    topics = {**own(given), **events(), "a": topic("id-a", latest=4)}
    assert "ends at offset 4, but the job has already read up to 5" in problems(given, topics, begun(given))


def test_control_is_watched_like_events() -> None:
    given = settings()
    topics = {**own(given, latest=9), **events()}
    topics["d.control"] = replace(topics["d.control"], earliest={0: 6})
    assert "before they were stamped: d.control[0], offsets 0 to 5" in problems(given, topics, begun(given))


def test_a_new_topic_must_be_whole() -> None:
    given = settings(topics=("a", "b", "c"))
    topics = {**own(given), **events(), "c": topic("id-c", earliest=2, latest=9)}
    facts = Facts(topics=topics, checkpoint=begun(settings()), written=NOTHING, claim=None)
    preflight.check(given, facts)
    names, unfit = preflight.validate_selected(given, facts)
    assert names == ()
    assert "New topic has already lost records: c[0] starts at offset 2" in unfit["c"][0]
    facts = replace(facts, topics={**topics, "c": topic("id-c", latest=9)})
    assert preflight.validate_selected(given, facts) == (("c",), {})


@pytest.mark.parametrize("batch", [1, 4])
def test_sparks_part_of_the_checkpoint_is_missing(batch: int) -> None:
    given = settings()
    checkpoint = begun(given, committed=-1, planned=-1, next_offsets={}, planned_offsets={}, planned_ms=0)
    topics = {**own(given, latest=9), **events()}
    assert "Spark's checkpoint files are missing" in problems(given, topics, checkpoint, wrote(batch))
    assert "totalorder recover" in problems(given, topics, checkpoint, wrote(batch))
    assert problems(given, topics, checkpoint) == ""


def recovered(given: Settings, batch: int, **more: object) -> CheckpointFacts:
    """Returns a checkpoint that was recovered after `batch` and continues at offset 5."""
    checkpoint = begun(given, planned_cut=13, **more)
    assert checkpoint.record is not None
    begin = BatchEnd(cut=9, order=0, ends={0: (5,), 1: (5,), 2: (5, 5)})
    record = replace(checkpoint.record, recovered=RecoveryPoint(batch=batch, begin=begin, seeds=("x",)))
    return replace(checkpoint, record=record)


def test_recovered_checkpoint_must_start_after_the_last_stamped_batch() -> None:
    given = settings()
    topics = {**own(given, latest=9), **events()}
    fresh = {"committed": -1, "planned": -1, "next_offsets": READ, "planned_offsets": READ, "planned_ms": 0}
    assert problems(given, topics, recovered(given, 40, **fresh), wrote(40)) == ""
    assert "Spark's checkpoint files are missing" in problems(given, topics, recovered(given, 40, **fresh), wrote(41))
    assert problems(given, topics, recovered(given, 40), wrote(44)) == "", "Spark counts from 0 again"
    assert "ends before it" in problems(given, topics, recovered(given, 40), wrote(45))
    assert "totalorder recover" in problems(given, topics, recovered(given, 40), wrote(45))


PLANNED: dict[str, object] = {"next_offsets": READ}
COMMITTED: dict[str, object] = {**PLANNED, "planned": 2, "planned_cut": 3, "planned_offsets": READ, "planned_ms": 1003}
"""The checkpoint with and without an unfinished batch. Its batch numbers are one lower than those of the stamps."""
LARGE: dict[str, object] = {**PLANNED, "planned_cut": 67, "planned_ms": 1067}
"""The unfinished trigger has 64 cuts."""


@pytest.mark.parametrize(
    ("checkpoint", "written"),
    [
        (COMMITTED, NOTHING),
        (COMMITTED, wrote(3, read=5)),
        (COMMITTED, wrote(2, read=4)),  # Spark also counts batches without records.
        (COMMITTED, wrote(3, read=5, answered=(3, 4))),
        (PLANNED, wrote(3, read=5)),
        (PLANNED, wrote(3, read=5, answered=(4, 6))),  # The batch wrote its responses but no stamps.
        (PLANNED, wrote(4, read=7)),
        (PLANNED, wrote(4, read=7, answered=(4, 6))),
        (PLANNED, wrote(4, read=5, answered=(4, 6))),  # The batch has only control records.
        (LARGE, wrote(67, read=7)),
        (LARGE, wrote(3, read=5, answered=(67, 6))),
    ],
)
def test_output_of_planned_batches_is_accepted(checkpoint: dict[str, object], written: OutputTail) -> None:
    given = settings()
    assert problems(given, {**own(given, latest=9), **events()}, begun(given, **checkpoint), written) == ""


@pytest.mark.parametrize(
    ("checkpoint", "written"),
    [
        (COMMITTED, wrote(4, read=6)),
        (COMMITTED, wrote(9, read=6)),
        (COMMITTED, wrote(3, read=6)),
        (COMMITTED, wrote(3, read=5, answered=(3, 5))),
        (COMMITTED, wrote(3, read=5, answered=(4, 5))),  # Only the responses of the lost batch were written.
        (PLANNED, wrote(5, read=7)),
        (LARGE, wrote(68, read=7)),
        (PLANNED, wrote(4, read=8)),
        (PLANNED, wrote(4, read=5, answered=(4, 7))),
        (PLANNED, wrote(0, answered=(4, 7))),
        (COMMITTED, OutputTail(answered=(3, 5))),  # The stamps have expired.
    ],
)
def test_checkpoint_older_than_the_output_is_refused(checkpoint: dict[str, object], written: OutputTail) -> None:
    given = settings()
    said = problems(given, {**own(given, latest=9), **events()}, begun(given, **checkpoint), written)
    assert "1 problem" in said
    assert "/ckpt ends before it. It is an old copy" in said


GRANTS_AHEAD = replace(
    wrote(4, read=5, answered=(5, 6)),
    answers=(Renewed(id="s", generation=1, nonce="n", g=9, offset=5, expires_ms=1, batch=4, incarnation=1),),
)


@pytest.mark.parametrize("written", [wrote(4, read=6), wrote(4, read=5, answered=(4, 5)), GRANTS_AHEAD])
def test_checkpoint_that_would_replay_a_batch_with_another_time_is_refused(written: OutputTail) -> None:
    """This happens with an old copy of the checkpoint that has been started once."""
    given = settings()
    checkpoint = begun(given, next_offsets=READ, planned_ms=2000, planned_cut=5)
    said = problems(given, {**own(given, latest=9), **events()}, checkpoint, written)
    assert "batch 4 has time 1004 on d.stamps, but /ckpt would replay it with time 2000" in said


def test_a_domain_that_another_checkpoint_claimed() -> None:
    given = settings()
    topics = {**own(given, latest=0), **events()}
    anothers = FirstClaim(owner="another", offset=2)
    says = "offset 2 of d.control by the checkpoint with identity another in its domain.json, not by /ckpt. Use that"
    assert says in problems(given, topics, claim=anothers)
    begun_too = begun(given, committed=-1, planned=-1, next_offsets={}, planned_offsets={}, planned_ms=0)
    said = problems(given, topics, begun_too, wrote(9), anothers)  # The other checkpoint wrote these stamps.
    assert says in said
    assert "1 problem" in said
    assert begun_too.record is not None
    its_own = FirstClaim(owner=begun_too.record.identity, offset=2)
    assert problems(given, topics, begun_too, claim=its_own) == ""


def test_the_topic_that_was_probably_meant_is_named() -> None:
    facts = Facts(topics=events(), checkpoint=NEW, written=NOTHING, claim=None, there=("a", "b", "orders", "d.stamps"))
    with pytest.raises(PreflightFailed) as failed:
        preflight.check(settings(topics=("a", "ordres")), facts)
    assert "Topic does not exist: ordres. Did you mean 'orders'? Create it, or remove it from the topics" in str(
        failed.value
    )
    with pytest.raises(PreflightFailed) as failed:
        preflight.check(settings(topics=("a", "xyz")), facts)
    assert "Topic does not exist: xyz. Create it, or remove it from the topics" in str(failed.value)


def reading(given: Settings, name: str) -> CheckpointFacts:
    """Returns a checkpoint that also reads this topic."""
    checkpoint = begun(given)
    return replace(checkpoint, record=checkpoint.record.admitting({name: "id"}))


def test_the_topic_of_services_needs_no_setting_and_starts_at_its_first_record() -> None:
    given = settings(starting_offsets="latest")
    found = {**events(), "d.services": topic("id", latest=4)}
    assert problems(given, {**own(given), **found}, reading(given, "d.services")) == ""
    assert first_topics(given, found)[-1] == EventTopic(name="d.services", topic_id="id")


def test_an_applications_topic_with_the_name_of_services_stops_the_job() -> None:
    given = settings(topics=(), topic_pattern=".*")
    found = {**own(given), **events(), "d.services": topic("id", parts=2)}
    assert "but it has 2 partitions" in problems(given, found, reading(given, "d.services"))
    assert "Remove it from the topics" in problems(settings(topics=("d.services",)), {"d.services": topic("id")})

    facts = Facts(topics=found, checkpoint=begun(given), written=NOTHING, claim=None)
    assert preflight.validate_selected(given, facts) == ((), {})


def test_an_applications_history_is_read_only_if_the_checkpoint_has_it() -> None:
    given = settings(topics=("a", "b", "d.history"))
    found = {**own(given), **events(), "d.history": topic("id")}
    assert problems(given, found, reading(given, "d.history")) == ""
    assert "d.history cannot be an event topic" in problems(given, found, begun(given))


def test_a_recovery_needs_only_the_topics_that_the_job_cannot_create_again() -> None:
    given = settings()
    replaced = ("d.receipts", "d.slices", "d.state")
    kept = {name: facts for name, facts in own(given).items() if name not in replaced}
    preflight.check_own(given, kept)

    del kept["d.grants"]
    with pytest.raises(PreflightFailed, match=r"Topic does not exist: d\.grants"):
        preflight.check_own(given, kept)
