"""Pure checks that decide whether the job may start, and what it must create and record first.

All problems are reported together. Each check protects the ordering guarantee. For example, a trimmed or
recreated topic would silently change the event counts, and a lost checkpoint would restart the sequence numbers at 1
even though stamps already exist.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass

from totalorder.common.text import did_you_mean
from totalorder.config import Settings
from totalorder.errors import RUN_UPGRADE, StateError
from totalorder.jobs.topics.facts import TopicFacts, refuse
from totalorder.jobs.topics.output_tail import OutputTail
from totalorder.jobs.topics.own_topics import (
    NewTopic as NewTopic,
    own_problems,
    own_topics as own_topics,
    unsupported_type,
)
from totalorder.kafka.service_topics import layout_problem
from totalorder.sequencer.wire.damage import RESTORED, repair_command
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.directory import CheckpointFacts
from totalorder.streaming.checkpoint.domain_record import ACCEPT_LOSS, FIXED, DomainRecord, EventTopic
from totalorder.streaming.driver.claims import FirstClaim, is_anothers

_RECOVER = "rebuild the checkpoint from Kafka by running `totalorder recover` with an empty directory"
MIN_COMPACTION_LAG_MS = 3_600_000
"""The job warns about a compacted event topic with a shorter min.compaction.lag.ms."""


@dataclass(frozen=True, kw_only=True)
class Facts:
    """The input of the preflight checks.

    Attributes:
        topics: The existing topics that the settings select, that the domain record lists, or that the domain owns.
        checkpoint: The contents of the checkpoint.
        written: The end of the stamps and grants topics.
        claim: The first claim on the control topic. It is not read if the checkpoint is known to own the domain.
        successor: The claim of a checkpoint that took over the domain.
        there: The names of all topics, for suggestions. It is filled only if a configured topic is missing.
        last_cut: The number of the newest cut in Kafka, if it is known.
    """

    topics: Mapping[str, TopicFacts]
    checkpoint: CheckpointFacts
    written: OutputTail
    claim: FirstClaim | None
    successor: FirstClaim | None = None
    there: Collection[str] = ()
    last_cut: int | None = None


def check(settings: Settings, facts: Facts, *, may_be_in_use: bool = False) -> None:
    """Raises PreflightFailed with every problem that the facts show.

    With `may_be_in_use`, the stamps may be ahead of the checkpoint, because another driver has run batches since.
    """
    record = facts.checkpoint.record
    problems = [
        *_event_topics(settings, facts),
        *_compacted_at_once(settings, facts),
        *_reserved_names(settings, facts),
        *own_problems(settings, facts.topics),
    ]
    if record is None:
        problems += _first_start(settings, facts)
    else:
        problems += _later_start(settings, facts, record, may_be_in_use=may_be_in_use)
    refuse(problems)


def check_own(settings: Settings, topics: Mapping[str, TopicFacts]) -> None:
    """Raises PreflightFailed if the domain's own topics are misconfigured or missing, except for replaceable ones."""
    needed = [own.name for own in own_topics(settings) if own.name not in settings.own_topics.replaceable()]
    missing = [f"Topic does not exist: {name}" for name in needed if name not in topics]
    if settings.own_topics.stamps in topics and settings.own_topics.cuts not in topics:
        missing.append(f"Domain has stamps but no cuts. {RUN_UPGRADE}")
    refuse([*missing, *own_problems(settings, topics)])


def check_repairable(settings: Settings, facts: Facts, record: DomainRecord) -> None:
    """Raises PreflightFailed if the checkpoint has a problem that no repair of event partitions would solve."""
    refuse([*_other_owner(settings, facts, record)] or [*_recorded_topics(settings, facts, record)])
    refuse([*_restored(settings, facts, record)])


def check_current(settings: Settings, facts: Facts, record: DomainRecord) -> None:
    """Raises PreflightFailed if the checkpoint is older than the job's output."""
    refuse([*_checkpoint_covers_output(settings, facts, record)])


def missing_own(settings: Settings, facts: Facts) -> tuple[NewTopic, ...]:
    """Returns the domain's own topics that have to be created."""
    return tuple(topic for topic in own_topics(settings) if topic.name not in facts.topics)


def selected(settings: Settings, facts: Facts) -> tuple[str, ...]:
    """The event topics that the settings select and that exist."""
    return tuple(sorted(name for name in facts.topics if settings.selects(name)))


def validate_selected(settings: Settings, facts: Facts) -> tuple[tuple[str, ...], dict[str, list[str]]]:
    """Returns the newly selected topics that can be admitted, and the problems of those that cannot."""
    record = facts.checkpoint.record
    known = record.known_ids if record is not None else frozenset()
    problems = {
        name: [] if record is None else list(validate_new(name, facts.topics[name]))
        for name in selected(settings, facts)
        if facts.topics[name].topic_id not in known
        if name != settings.own_topics.services or not _unlike_services(facts.topics[name])
    }
    return tuple(name for name, found in problems.items() if not found), {
        name: found for name, found in problems.items() if found
    }


def deleted(record: DomainRecord, present: Mapping[str, str]) -> tuple[EventTopic, ...]:
    """Returns the active event topics that were deleted or recreated. `present` maps topic names to ids."""
    return tuple(topic for topic in record.read_topics if present.get(topic.name) != topic.topic_id)


def compaction_risk(topic: TopicFacts) -> str | None:
    """Returns a remedy if compaction may remove records so soon that an interrupted batch cannot run again."""
    lag_ms = int(topic.configs.get("min.compaction.lag.ms", "0"))
    if "compact" not in topic.configs.get("cleanup.policy", "delete") or lag_ms >= MIN_COMPACTION_LAG_MS:
        return None
    return (
        f"min.compaction.lag.ms is {lag_ms}. Set it above the job's longest downtime: if compaction removes a record "
        "of an interrupted batch, the job cannot restart"
    )


def validate_new(name: str, topic: TopicFacts) -> Iterator[str]:
    """Yields the problems of a topic that is added to an existing domain. Such a topic is read from offset 0."""
    yield from unsupported_type(name, topic.configs)
    for partition, offset in sorted(topic.earliest.items()):
        if offset > 0:
            yield (
                f"New topic has already lost records: {name}[{partition}] starts at offset {offset}, but a topic added "
                "to an existing domain must start at 0. Leave the topic out, or start a new domain"
            )


def _event_topics(settings: Settings, facts: Facts) -> Iterator[str]:
    record = facts.checkpoint.record
    recorded = {topic.name for topic in record.topics} if record is not None else set()
    for name in settings.topics:
        if name not in facts.topics and name not in recorded:
            meant = did_you_mean(name, facts.there)
            yield f"Topic does not exist: {name}. {meant}Create it, or remove it from the topics setting"


def _compacted_at_once(settings: Settings, facts: Facts) -> Iterator[str]:
    """Checks the topics of a new domain, and those that are added by name. Other topics must not prevent a restart."""
    record = facts.checkpoint.record
    for name in selected(settings, facts):
        topic = facts.topics[name]
        is_added = record is None or (name in settings.topics and name not in record.topic_ids)
        if is_added and compaction_risk(topic) and not int(topic.configs.get("min.compaction.lag.ms", "0")):
            yield (
                f"Compacted topic has no compaction lag: Kafka may remove records of {name} before the job has "
                "finished their batch, and the domain could not continue. Set a lag above the job's longest downtime: "
                f"`kafka-configs.sh --bootstrap-server {settings.bootstrap_servers} --alter --topic {name} "
                "--add-config min.compaction.lag.ms=86400000`"
            )


def _reserved_names(settings: Settings, facts: Facts) -> Iterator[str]:
    """Checks for an application's event topic with the name of a topic of services.

    A checkpoint that has `<domain>.history` keeps reading it. `<domain>.services` would change its meaning instead,
    because patterns skip it and `topic_by` does not apply to it.
    """
    names, record = settings.own_topics, facts.checkpoint.record
    read = record.topic_ids if record is not None else {}
    move = "move them to a topic with another name, and delete this one once its subscribers have read it"
    if names.history in settings.topics and names.history not in read:
        yield f"Reserved topic name: {names.history} cannot be an event topic. Give the topic another name"

    found = facts.topics.get(names.services)
    if names.services in settings.topics:
        yield (
            f"Reserved topic name: {names.services} belongs to the domain's services. Remove it from the topics "
            f"setting. If it has an application's events, {move}"
        )
    elif found and found.topic_id == read.get(names.services) and (problem := _unlike_services(found)):
        yield (
            f"Reserved topic name: {names.services} belongs to the domain's services, but it has {problem}. If "
            f"services created it, undo that change. If it has an application's events, {move}"
        )


def _unlike_services(topic: TopicFacts) -> str | None:
    return layout_problem(len(topic.latest), topic.configs)


def _first_start(settings: Settings, facts: Facts) -> Iterator[str]:
    for name in selected(settings, facts):
        yield from unsupported_type(name, facts.topics[name].configs)
    if facts.checkpoint.planned >= 0:
        yield (
            f"Checkpoint has no domain.json: {settings.checkpoint_dir} contains a Spark checkpoint that is damaged or "
            f"belongs to another application. Restore it from a backup, or {_RECOVER}"
        )
    own = {name: facts.topics.get(name) for name in (settings.own_topics.stamps, settings.own_topics.grants)}
    begun = [name for name, topic in own.items() if topic is not None and topic.has_records]
    for name in begun:
        yield (
            f"New checkpoint for an existing domain: {name} has records, but {settings.checkpoint_dir} is new, so "
            "sequence numbers would restart at 1. Use the domain's own checkpoint or another domain. If the checkpoint "
            "is lost, rebuild it with `totalorder recover`"
        )
    if facts.claim is not None and not begun:
        yield is_anothers(settings, facts.claim)


def _later_start(settings: Settings, facts: Facts, record: DomainRecord, *, may_be_in_use: bool) -> Iterator[str]:
    for name in FIXED:
        old, new = record.fixed[name], getattr(settings, name)
        if old != new:
            may_change = name == "stamps_partitions"
            other = "change it with `totalorder reshard`" if may_change else "start a new domain with a new checkpoint"
            yield f"Fixed setting changed: {name} is {new!r}, but the checkpoint has {old!r}. Set it back, or {other}"
    if record.fixed["domain"] != settings.domain:
        return  # The topics belong to another domain, so further checks would report misleading problems.
    if problems := [*_other_owner(settings, facts, record)] or [*_restored(settings, facts, record)]:
        yield from problems
        return  # The stamps are from another history, so comparing them with this checkpoint is pointless.
    yield from _recorded_topics(settings, facts, record)
    yield from _offsets(settings, facts, record)
    if not may_be_in_use:
        yield from _checkpoint_covers_output(settings, facts, record)


def _other_owner(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    if facts.claim is not None and facts.claim.owner != record.identity:
        yield is_anothers(settings, facts.claim)
    elif facts.successor is not None:
        yield (
            f"Domain was taken over: the checkpoint with identity {facts.successor.owner} claimed {settings.domain} at "
            f"offset {facts.successor.offset} of {settings.own_topics.control}. Run the job with that checkpoint. If "
            f"it is lost too, {_RECOVER}"
        )


def _restored(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    """Checks that Kafka has the cut or the stamps of the last finished batch. A batch runs only after its cut."""
    is_same = all(name in facts.topics and facts.topics[name].topic_id == id_ for name, id_ in record.own_ids.items())
    if facts.last_cut is None or not is_same:
        return
    begun = record.beginning.cut if record.beginning else 0  # An upgrade starts a checkpoint without writing a cut.
    newest = max([begun, facts.last_cut, *(tail.cut for tail in facts.written.tails.values())])
    if newest < facts.checkpoint.committed_cut:
        yield (
            f"Kafka is older than the checkpoint: domain {settings.domain} ends at cut {newest}, but "
            f"{settings.checkpoint_dir} has finished cut {facts.checkpoint.committed_cut}. {RESTORED}"
        )


def _recorded_topics(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    own = settings.own_topics.own()
    for name, topic_id in sorted(record.topic_ids.items()):
        found = facts.topics.get(name)
        if name not in own and settings.on_topic_deleted == "retire" and (found is None or found.topic_id != topic_id):
            continue
        remedy = "start a new domain" if name in own else 'set on_topic_deleted = "retire" to continue without it'
        if found is None:
            yield f"Topic was deleted: the checkpoint needs {name}. Restore it, or {remedy}"
        elif found.topic_id != topic_id:
            yield (
                f"Topic was deleted and recreated: {name} has id {found.topic_id}, but the checkpoint has {topic_id}. "
                f"The saved offsets now refer to other records, so {remedy}"
            )
        elif name not in own and not (settings.selects(name) or settings.matches(name)):
            yield (
                f"Topic was removed from the settings: the domain still reads {name}. Add it back, and run "
                f"`totalorder topics retire {name}` while the job is running before you remove it"
            )


def _offsets(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    """Checks that Kafka still has every unread offset, and that no partition ends before the offsets already read."""
    read = record.event_topics | {settings.own_topics.control}
    for name in sorted(read & facts.topics.keys()):
        topic = facts.topics[name]
        if topic.topic_id != record.topic_ids.get(name):
            continue
        for partition, earliest in sorted(topic.earliest.items()):
            source = Source(name, topic.topic_id, partition)
            needed = _needed(record, facts.checkpoint.next_offsets, source)
            if earliest > needed and (name == settings.own_topics.control or settings.on_data_loss == "fail"):
                yield (
                    f"Records were removed before they were stamped: {name}[{partition}], offsets {needed} to "
                    f"{earliest - 1}. Increase the retention, and {_remedy(settings, name)}"
                )
            command = repair_command(name, partition)
            highest = max(needed, topic.latest[partition])
            if unpadded := [each for each in record.damaged if each.source == source and each.end > highest]:
                yield f"Repair is not finished: {unpadded[0]}. Run {command} again"
            elif topic.latest[partition] < needed:
                remedy = RESTORED if name == settings.own_topics.control else f"To accept the loss, run {command}"
                yield (
                    f"Partition was truncated: {name}[{partition}] ends at offset {topic.latest[partition]}, but the "
                    f"job has already read up to {needed}. {remedy}"
                )


def _needed(record: DomainRecord, next_offsets: Mapping[Source, int], source: Source) -> int:
    """Returns the first offset that is neither stamped nor recorded as lost."""
    _, lost_end = record.lost.get(source, (0, 0))
    return max(next_offsets.get(source, record.starts.get(source, 0)), lost_end)


def _remedy(settings: Settings, name: str) -> str:
    return "start a new domain" if name == settings.own_topics.control else ACCEPT_LOSS


def losses(
    record: DomainRecord, topics: Mapping[str, TopicFacts], next_offsets: Mapping[Source, int]
) -> dict[Source, tuple[int, int]]:
    """Returns the offset ranges (end exclusive) that expired unread and are not yet recorded as lost.

    `next_offsets` is the start of the first uncommitted batch, whether or not that batch is already planned.
    """
    found = {}
    for topic in record.read_topics:
        facts = topics.get(topic.name)
        for partition, earliest in facts.earliest.items() if facts and facts.topic_id == topic.topic_id else ():
            source = Source(topic.name, topic.topic_id, partition)
            needed = _needed(record, next_offsets, source)
            if earliest > needed:
                found[source] = (needed, earliest)
    return found


def must_replan(
    settings: Settings,
    record: DomainRecord,
    lost: Mapping[Source, tuple[int, int]],
    checkpoint: CheckpointFacts,
    written: OutputTail,
) -> bool:
    """Returns whether the planned, uncommitted trigger includes lost offsets and must be planned again.

    Otherwise the events after the gap would be ordered before the loss is reported. Raises StateError if part of the
    trigger has already been written, because its batches can then no longer be reproduced.
    """
    taken = [at for at, (begin, _) in lost.items() if checkpoint.planned_offsets.get(at, 0) > begin]
    if checkpoint.planned <= checkpoint.committed or not taken:
        return False
    written = written.without(record.ids_left)
    if not written.is_past(checkpoint.next_offsets, record.starts, control_of(settings, record)):
        return True
    (begin, end), at = lost[taken[0]], taken[0]
    raise StateError(
        f"Records of a partly written batch were removed: {at.topic}[{at.partition}], offsets {begin} to {end - 1}",
        remedy=f"If the stamps topic has the whole batch with these offsets, or none of it, {_RECOVER}. "
        "Otherwise, start a new domain",
    )


def control_of(settings: Settings, record: DomainRecord) -> Source:
    """Returns the control topic's only partition as a `Source`."""
    name = settings.own_topics.control
    return Source(name, record.own_ids.get(name, ""), 0)


def _checkpoint_covers_output(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    """Checks that everything on the stamps and grants topics comes from a batch that this checkpoint planned.

    Otherwise Spark would plan a different batch in place of one that subscribers already have. The check must therefore
    run before Spark plans anything.
    """
    newest, planned, control = facts.written.newest, facts.checkpoint.planned, control_of(settings, record)
    begun = record.recovered.batch if record.recovered else 0
    # Each cut gives at most one batch.
    cuts = max(0, facts.checkpoint.planned_cut - (record.beginning.cut if record.beginning else 0))
    written = facts.written.without(record.ids_left)
    if newest > begun and planned < 0:
        yield (
            f"Spark's checkpoint files are missing: {settings.checkpoint_dir} has none, but the domain has reached "
            f"batch {newest}. Restore them from a backup, or {_RECOVER}"
        )
    elif newest > begun + cuts or written.is_past(facts.checkpoint.planned_offsets, record.starts, control):
        yield (
            f"Checkpoint is out of date: {settings.own_topics.stamps} or {settings.own_topics.grants} has batch "
            f"{newest}, but {settings.checkpoint_dir} ends before it. It is an old copy or has lost its newest files. "
            f"Restore the newest copy, or {_RECOVER}"
        )
    else:
        yield from _replay_matches(settings, facts, record)


def _replay_matches(settings: Settings, facts: Facts, record: DomainRecord) -> Iterator[str]:
    """Checks that the stamps of an uncommitted trigger, which will run again, have the time that it will run with."""
    stamped, checkpoint, control = facts.written.stamped, facts.checkpoint, control_of(settings, record)
    runs_again = facts.written.without(record.ids_left).stamps_are_past(checkpoint.next_offsets, record.starts, control)
    if stamped is not None and runs_again and stamped.time_ms != checkpoint.planned_ms:
        yield (
            f"Checkpoint does not match the stamps: batch {stamped.batch} has time {stamped.time_ms} on "
            f"{settings.own_topics.stamps}, but {settings.checkpoint_dir} would replay it with time "
            f"{checkpoint.planned_ms}. The checkpoint is an old copy, or another sequencer writes to this domain. "
            f"Restore the newest copy, or {_RECOVER}"
        )
