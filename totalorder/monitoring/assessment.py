"""Turns observations of a domain into its status and a list of problems. It uses no clock and no I/O.

Ages come from timestamps that other machines wrote, and this machine's clock may be ahead of theirs. An age alone
therefore proves nothing: if there is a previous observation, a problem also needs a lack of progress since then.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from totalorder.common.text import few
from totalorder.monitoring.federation_lag import FederationIdStatus, federation_statuses
from totalorder.monitoring.observation import (
    Backlog,
    Brokers,
    DamageSign,
    Observation,
    OpenTransaction,
    ParkedEvents,
    Subscription,
)
from totalorder.monitoring.replicas import ConditionState, ReplicaStatus, replica_statuses, state_of
from totalorder.sequencer.wire.condition import ServiceState
from totalorder.sequencer.wire.slices.records import LATE_FOR_MS

VERSION = 1
"""The version of the JSON form of `DomainStatus`. Later releases may add keys without changing it."""
MAX_LAG_S = 30.0
SILENCE_S = 10.0
"""A job counts as down after this long without a heartbeat, or after five heartbeat intervals if that is longer."""
MAX_UNCONFIRMED = 20_000_000
"""A live subscriber's default `max_unconfirmed`."""
_IDLE_SAVE_S = 60.0
"""How often a subscriber that receives no events saves its offsets."""
_MAX_DAMAGED = 10
_NAMED = 5
_LARGE_BATCH = 20_000
"""A smaller batch spends its time on Spark's fixed costs, which more cores do not divide."""

Kind = Literal[
    "broker_down",
    "job_down",
    "job_behind",
    "transaction_open",
    "events_lost",
    "site_behind",
    "replica_differs",
    "replica_held",
    "replica_waiting",
    "subscriber_slow",
    "events_parked",
    "events_kept",
]
JobState = Literal["running", "down", "unknown"]
DeliveryState = Literal["running", "live_only", "stopped", "unknown"]
SubscriptionState = Literal["ok", "parked", "slow", "lost", "expired", ConditionState]
LimitKind = Literal["lease", "retention", "compaction", "max_unconfirmed"]
_LIMITS: dict[LimitKind, str] = {
    "lease": "the lease of {} expires",
    "retention": "Kafka may delete unstamped records of {}",
    "compaction": "Kafka may compact unstamped events of {}",
    "max_unconfirmed": "live subscribers may reach the default max_unconfirmed",
}
_REPLICA_PROBLEMS: dict[ServiceState, tuple[Kind, str, str]] = {
    "differs": (
        "replica_differs",
        "differs from another replica",
        "Decide which one is right, run `totalorder service trust NAME --replica ID`, and repair the others",
    ),
    "held": (
        "replica_held",
        "is held",
        "Fix the error in its log. If all replicas are held at this event, `totalorder service fail NAME` fails it",
    ),
    "waiting": ("replica_waiting", "is waiting for a release", "Start a worker of that release for this replica"),
}
"""For each state of a replica that needs an operator: the problem's kind, its predicate and its remedy."""


@dataclass(frozen=True, kw_only=True)
class Problem:
    """Something that needs an operator's attention."""

    kind: Kind
    what: str
    remedy: str


@dataclass(frozen=True, kw_only=True)
class CatchUp:
    """The job's pace through older events. `left_s` is None if new ones arrive at least as fast."""

    events_per_s: int
    left_s: float | None


@dataclass(frozen=True, kw_only=True)
class JobStatus:
    """The sequencer job. Unknown values are None."""

    state: JobState
    heartbeat_age_s: float | None
    standby_sampling: bool
    lag_events: int | None
    lag_s: float | None
    g: int | None
    batch: int | None
    incarnation: int | None
    batch_age_s: float | None
    lost_events: int | None
    catch_up: CatchUp | None = None


@dataclass(frozen=True, kw_only=True)
class Limit:
    """Something that happens unless the job returns in time. `left_s` is None if ACLs hide the topic's configs."""

    kind: LimitKind
    what: str
    left_s: float | None


@dataclass(frozen=True, kw_only=True)
class DeliveryStatus:
    """How an outage of the job affects subscribers. The lists are empty unless the job is down.

    Attributes:
        waiting: The ids that wait for the job, because they deliver by stamps or read one of `backlog_topics`.
        limits: The nearest limit of each kind, nearest first, and then one whose time is unknown, if there is any.
        backlog_topics: The Kafka topics that have a backlog, which only the job can order.
    """

    state: DeliveryState
    waiting: tuple[str, ...] = ()
    limits: tuple[Limit, ...] = ()
    backlog_topics: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class TopicStatus:
    """An event topic, and how many of its events wait for their stamps."""

    name: str
    partitions: int
    lag_events: int | None


@dataclass(frozen=True, kw_only=True)
class LateStatus:
    """A new partition whose first events may follow their effects. `age_s` is None until the job has added it."""

    topic: str
    partition: int
    age_s: float | None


@dataclass(frozen=True, kw_only=True)
class TransactionStatus:
    """An open transaction in one partition."""

    topic: str
    partition: int
    offset: int
    blocked_events: int
    age_s: float | None
    producer_id: int | None
    transactional_id: str | None
    is_stuck: bool


@dataclass(frozen=True, kw_only=True)
class SubscriptionStatus:
    """A subscription. Its lag counts the events that it could have: those with a slice if it is live, else a stamp."""

    id: str
    state: SubscriptionState
    generation: int
    topics: tuple[str, ...]
    g: int
    lag_events: int | None
    lag_s: float | None
    saved_age_s: float | None
    lease_left_s: float | None
    lost_events: int | None


@dataclass(frozen=True, kw_only=True)
class DomainStatus:
    """What `totalorder status` shows. `problems` has causes before their possible effects."""

    version: int = VERSION
    domain: str
    time_ms: int
    problems: tuple[Problem, ...]
    kafka_responds: bool
    brokers: Brokers
    job: JobStatus
    delivery: DeliveryStatus
    topics: tuple[TopicStatus, ...]
    transactions: tuple[TransactionStatus, ...]
    subscriptions: tuple[SubscriptionStatus, ...]
    control_records: int | None
    late_partitions: tuple[LateStatus, ...] = ()
    federation_ids: tuple[FederationIdStatus, ...] = ()
    parked: tuple[ParkedEvents, ...] = ()
    replicas: tuple[ReplicaStatus, ...] = ()


def assess(now: Observation, before: Observation | None = None, max_lag_s: float = MAX_LAG_S) -> DomainStatus:
    """Returns the status of a domain.

    Args:
        now: The current observation.
        before: One from a few seconds earlier. Without it, a problem in the result is only a suspicion.
        max_lag_s: How long an event may wait for the job, a transaction or a subscriber.
    """
    job = _job(now, before)
    delivery = _delivery(job, now)
    transactions = tuple(_transaction(each, now, before, max_lag_s) for each in now.transactions)
    earlier = {each.id: each.backlog for each in before.subscriptions} if before else {}
    subscriptions = [_subscription(each, earlier.get(each.id), now, max_lag_s) for each in now.subscriptions]
    subscriptions.sort(key=_worst_first)
    federation_ids = federation_statuses(now, max_lag_s)
    replicas = replica_statuses(now)
    is_behind = _is_behind(now.backlog, before.backlog if before else None, now, max_lag_s)
    problems = (
        *_broker_problems(now),
        *_damage_problems(now),
        *_job_problems(job, delivery, _lag_remedy(now, before), is_behind=is_behind),
        *_transaction_problems(transactions),
        *_loss_problems(job, subscriptions),
        *_federation_problems(federation_ids),
        *_replica_problems(replicas),
        *_subscriber_problems(subscriptions),
        *_parking_problems(now),
        *_keeping_problems(replicas),
    )
    return DomainStatus(
        domain=now.domain,
        time_ms=now.time_ms,
        problems=problems,
        kafka_responds=now.outage is None,
        brokers=now.brokers,
        job=job,
        delivery=delivery,
        topics=_topics(now),
        transactions=transactions,
        subscriptions=tuple(subscriptions),
        control_records=now.control_records,
        late_partitions=tuple(_late_partitions(job, now)),
        federation_ids=federation_ids,
        parked=now.parked,
        replicas=replicas,
    )


def parked_by_id(parked: Iterable[ParkedEvents]) -> Counter[str]:
    """Returns each id's number of parked events, on all of its dead-letter topics."""
    counts: Counter[str] = Counter()
    for each in parked:
        if each.id is not None and each.events:
            counts[each.id] += each.events
    return counts


def _late_partitions(job: JobStatus, now: Observation) -> Iterator[LateStatus]:
    """A job that runs holds its samples for a new partition, so only a standby's samples go on without one."""
    for topic, partition in now.unsampled if job.standby_sampling else ():
        yield LateStatus(topic=topic, partition=partition, age_s=None)
    for topic, partition, time_ms in now.late:
        if now.time_ms - time_ms < LATE_FOR_MS:
            yield LateStatus(topic=topic, partition=partition, age_s=_age_s(now, time_ms))


def _worst_first(each: SubscriptionStatus) -> tuple[bool, int, float, int, str]:
    return each.state == "expired", -(each.lost_events or 0), -(each.lag_s or 0), -(each.lag_events or 0), each.id


def _lost(backlog: Backlog | None, earlier: Backlog | None) -> int | None:
    """A reader may have fetched events just before their deletion, so a loss counts only if it was there before."""
    if backlog is None:
        return None
    return backlog.lost if earlier is None or earlier.lost else 0


def _age_s(now: Observation, time_ms: int | None) -> float | None:
    return None if time_ms is None else max(0, now.time_ms - time_ms) / 1000


def _left_s(now: Observation, time_ms: int | None) -> float | None:
    return None if time_ms is None else max(0, time_ms - now.time_ms) / 1000


def _lag(backlog: Backlog | None, now: Observation) -> tuple[int | None, float | None]:
    if backlog is None:
        return None, None
    return sum(backlog.pending.values()), _age_s(now, backlog.since_ms) if backlog.pending else 0.0


def _is_behind(backlog: Backlog | None, earlier: Backlog | None, now: Observation, max_lag_s: float) -> bool:
    if backlog is None or (_lag(backlog, now)[1] or 0) <= max_lag_s:
        return False
    return earlier is None or not backlog.has_reached(earlier)


def _job(now: Observation, before: Observation | None) -> JobStatus:
    beat, frontier = now.heartbeat, now.frontier
    silence_s = max(SILENCE_S, 5 * beat.interval_ms / 1000) if beat else SILENCE_S
    age_s = _age_s(now, beat.job[1]) if beat and beat.job else None
    standby_age_s = _age_s(now, beat.standby_ms) if beat else None
    earlier_ms = before.heartbeat.standby_ms if before and before.heartbeat else None
    has_standby_advanced = beat is not None and earlier_ms not in (None, beat.standby_ms)
    state: JobState = "down" if now.outage is None else "unknown"
    if beat is not None:
        has_advanced = beat.job and before and before.heartbeat and beat.job != before.heartbeat.job
        state = "running" if has_advanced or (age_s is not None and age_s <= silence_s) else "down"
    lag_events, lag_s = _lag(now.backlog, now)
    return JobStatus(
        state=state,
        heartbeat_age_s=age_s,
        standby_sampling=standby_age_s is not None and (has_standby_advanced or standby_age_s <= silence_s),
        lag_events=lag_events,
        lag_s=lag_s,
        g=frontier.g if frontier else None,
        batch=frontier.batch if frontier else None,
        incarnation=frontier.incarnation if frontier else None,
        batch_age_s=_age_s(now, frontier.time_ms if frontier else None),
        lost_events=_lost(now.backlog, before.backlog if before else None),
        catch_up=_catch_up(now, before) if state == "running" else None,
    )


def _catch_up(now: Observation, before: Observation | None) -> CatchUp | None:
    if now.backlog is None or not now.stamped_per_s:
        return None

    gained_per_s = now.stamped_per_s
    if before is not None and before.backlog is not None and now.time_ms > before.time_ms:
        earlier = before.backlog.targets
        arrived = sum(end - earlier.get(at, end) for at, end in now.backlog.targets.items())
        gained_per_s -= 1000 * arrived / (now.time_ms - before.time_ms)

    left_s = round(sum(now.backlog.pending.values()) / gained_per_s, 1) if gained_per_s > 0 else None
    return CatchUp(events_per_s=round(now.stamped_per_s), left_s=left_s)


def _delivery(job: JobStatus, now: Observation) -> DeliveryStatus:
    if now.outage is not None:
        return DeliveryStatus(state="unknown")
    if job.state != "down":
        return DeliveryStatus(state=job.state)

    state: DeliveryState = "live_only"
    blocked, is_complete = now.backlog_slices
    if not job.standby_sampling or (blocked and blocked >= now.topics.keys()):
        state = "stopped"
    elif not is_complete:
        state = "unknown"

    nearest: dict[LimitKind | None, Limit] = {}
    for limit in sorted(_limits(job, now), key=lambda each: (each.left_s is None, each.left_s or 0)):
        nearest.setdefault(None if limit.left_s is None else limit.kind, limit)
    waiting = sorted(each.id for each in now.subscriptions if not each.is_expired and _needs_stamps(each, blocked))
    return DeliveryStatus(
        state=state, waiting=tuple(waiting), limits=tuple(nearest.values()), backlog_topics=tuple(sorted(blocked))
    )


def _needs_stamps(subscription: Subscription, blocked: frozenset[str]) -> bool:
    """If keys or headers name the topics, any Kafka topic's backlog may have events of the subscription."""
    is_blocked = bool(blocked) and (subscription.shares_partitions or not blocked.isdisjoint(subscription.topics))
    return is_blocked or not subscription.is_live


def _limits(job: JobStatus, now: Observation) -> Iterator[Limit]:
    def limit(kind: LimitKind, name: str, time_ms: int | None) -> Limit:
        return Limit(kind=kind, what=_LIMITS[kind].format(name), left_s=_left_s(now, time_ms))

    for subscription in now.subscriptions:
        if subscription.expires_ms is not None:
            yield limit("lease", subscription.id, subscription.expires_ms)
    for expiry in now.expiries:
        yield limit(expiry.kind, expiry.topic, expiry.time_ms)
    if job.standby_sampling and job.lag_events and job.lag_s:
        # A burst after a quiet time is no rate, so the average covers at least the time that shows an outage.
        events_per_ms = job.lag_events / max(job.lag_s, SILENCE_S) / 1000
        yield limit("max_unconfirmed", "", now.time_ms + round((MAX_UNCONFIRMED - job.lag_events) / events_per_ms))


def _topics(now: Observation) -> tuple[TopicStatus, ...]:
    lags: Counter[str] = Counter()
    for (topic, _), count in now.backlog.pending.items() if now.backlog else ():
        lags[topic] += count
    return tuple(
        TopicStatus(name=name, partitions=now.topics[name], lag_events=lags[name] if now.backlog else None)
        for name in sorted(now.topics, key=lambda name: (-lags[name], name))
    )


def _transaction(
    found: OpenTransaction, now: Observation, before: Observation | None, max_lag_s: float
) -> TransactionStatus:
    age_s, place = _age_s(now, found.since_ms), (found.topic, found.partition, found.offset)
    was_open = before is None or any((each.topic, each.partition, each.offset) == place for each in before.transactions)
    return TransactionStatus(
        topic=found.topic,
        partition=found.partition,
        offset=found.offset,
        blocked_events=found.blocked,
        age_s=age_s,
        producer_id=found.producer_id,
        transactional_id=found.transactional_id,
        is_stuck=was_open and (age_s or 0) > max_lag_s,
    )


def _subscription(
    found: Subscription, earlier: Backlog | None, now: Observation, max_lag_s: float
) -> SubscriptionStatus:
    lag_events, lag_s = _lag(found.backlog, now)
    is_slow = _is_behind(found.backlog, earlier, now, max_lag_s + _IDLE_SAVE_S * found.shares_partitions)
    lost = _lost(found.backlog, earlier)

    state: SubscriptionState = "ok"
    if found.is_expired:
        state = "expired"
    elif lost:
        state = "lost"
    elif (reported := state_of(found.condition)) is not None:
        state = reported
    elif is_slow:
        state = "slow"
    elif any(each.id == found.id for each in now.parked):
        state = "parked"

    return SubscriptionStatus(
        id=found.id,
        state=state,
        generation=found.generation,
        topics=found.topics,
        g=found.g,
        lag_events=lag_events,
        lag_s=lag_s,
        saved_age_s=_age_s(now, found.saved_ms),
        lease_left_s=_left_s(now, found.expires_ms),
        lost_events=lost,
    )


def _broker_problems(now: Observation) -> Iterator[Problem]:
    brokers = now.brokers
    if brokers.down or brokers.offline_partitions:
        who = f"broker {', '.join(map(str, brokers.down))}" if brokers.down else "unknown which"
        yield Problem(
            kind="broker_down",
            what=f"A broker is down: {who}. Of the domain's partitions, {brokers.offline_partitions:,} have no leader "
            f"and {brokers.under_replicated_partitions:,} lack a replica",
            remedy="Restart the broker. Partitions that have a leader keep working",
        )
    elif now.outage is not None:
        yield Problem(
            kind="broker_down",
            what=f"A broker is down or unreachable: {now.outage}",
            remedy="Check the brokers, the network and --bootstrap-servers",
        )


def _damage_problems(now: Observation) -> Iterator[Problem]:
    """Reports each partition once. Its name ends with the first bracket, in the job's note as in the other signs."""
    signs: dict[str, DamageSign] = {}
    for sign in now.damage:
        signs.setdefault(sign.what.partition("]")[0], sign)
    for what, remedy in list(signs.values())[:_MAX_DAMAGED]:
        yield Problem(kind="events_lost", what=what, remedy=remedy)


def _lag_remedy(now: Observation, before: Observation | None) -> str:
    """More cores help if the batches are large, keep finishing, and fill most of the job's time."""
    last, earlier = now.frontier, before.frontier if before else None
    if last and earlier and now.cut_events >= _LARGE_BATCH:
        batches, running_ms = last.batch - earlier.batch, now.time_ms - last.time_ms - last.took_ms
        interval_ms = (last.time_ms - earlier.time_ms) / batches if batches else running_ms
        if 2 * last.took_ms >= interval_ms:
            return "It is busy with large batches. More executor cores would help"
        if batches:
            return "It is mostly between batches, so more cores would not help. Raise max_events_per_batch"
    return "Check that it runs, and look for stalls and long batches in its log"


def _job_problems(job: JobStatus, delivery: DeliveryStatus, lag_remedy: str, *, is_behind: bool) -> Iterator[Problem]:
    if job.state == "down":
        since = "recently, if ever" if job.heartbeat_age_s is None else f"for {duration(job.heartbeat_age_s)}"
        yield Problem(
            kind="job_down",
            what=f"The job is down: it has written no heartbeat {since}. {_consequence(job, delivery)}",
            remedy="Read the end of its log, and start `totalorder sequence` with the same checkpoint",
        )
    elif is_behind:
        if job.catch_up is not None and job.catch_up.left_s is not None:
            lag_remedy = f"It catches up in about {duration(job.catch_up.left_s)}. {lag_remedy}"
        yield Problem(
            kind="job_behind",
            what=f"The job is behind: {job.lag_events:,} events have no stamp, the oldest for {duration(job.lag_s)}",
            remedy=lag_remedy,
        )


def _consequence(job: JobStatus, delivery: DeliveryStatus) -> str:
    if delivery.state == "unknown":
        return "It is unknown whether live delivery continues"
    if delivery.state == "stopped" and job.standby_sampling:
        return "Delivery has stopped at an oversized slice that only the job can order"
    if delivery.state == "stopped":
        return "Delivery has stopped, because no standby sampler (`totalorder sample`) runs"

    continues = "Live delivery continues"
    if delivery.backlog_topics:
        named = few(delivery.backlog_topics, _NAMED)
        continues = f"Only the job can order an oversized slice of {named}. Other topics continue"
    left_s = delivery.limits[0].left_s if delivery.limits else None
    if left_s is None:
        return continues
    if left_s == 0:
        return f"{continues}, but a limit has been reached"
    return f"{continues}, with {duration(left_s)} left until the nearest limit"


def _transaction_problems(transactions: tuple[TransactionStatus, ...]) -> Iterator[Problem]:
    if stuck := [each for each in transactions if each.is_stuck]:
        first = max(stuck, key=lambda each: each.age_s or 0)
        more = f", and {len(stuck) - 1:,} more partitions are blocked" if stuck[1:] else ""
        yield Problem(
            kind="transaction_open",
            what=f"A transaction is stuck open: {producer_of(first)} has blocked {first.topic}[{first.partition}] at "
            f"offset {first.offset} for {duration(first.age_s)}{more}",
            remedy="Restart that producer, or wait for its transaction.timeout.ms",
        )


def _loss_problems(job: JobStatus, subscriptions: list[SubscriptionStatus]) -> Iterator[Problem]:
    if job.lost_events:
        yield Problem(
            kind="events_lost",
            what=f"Events are lost: Kafka deleted {job.lost_events:,} events before the job stamped them",
            remedy="Increase the retention. To continue without them, start the job with --on-data-loss record",
        )
    if lost := [each for each in subscriptions if each.state == "lost"]:
        first, more = lost[0], f", and {len(lost) - 1:,} more subscriptions have losses" if lost[1:] else ""
        yield Problem(
            kind="events_lost",
            what=f"Events are lost: Kafka deleted {first.lost_events:,} events or their stamps before {first.id} read "
            f"them{more}",
            remedy='Increase the retention. To continue without them, start the subscriber with on_lost="skip". If it '
            f"is abandoned, run `totalorder subscriptions end {first.id}`",
        )


def _federation_problems(ids: tuple[FederationIdStatus, ...]) -> Iterator[Problem]:
    waiting = [each for each in ids if each.state == "waiting"]
    for site in dict.fromkeys(each.slowest_site for each in waiting):
        held = [each for each in waiting if each.slowest_site == site]
        yield Problem(
            kind="site_behind",
            what=f"Site {site} holds back {few([each.id for each in held], _NAMED)} of federation "
            f"{held[0].federation}, by up to {duration(held[0].lag_s)}",
            remedy=f"Check the job of {site} and the link to it with `totalorder sites status`. If it will stay down, "
            "seal it",
        )

    if slow := [each for each in ids if each.state in ("slow", "stopped")]:
        first, more = slow[0], f", and {len(slow) - 1:,} more are slow or stopped" if slow[1:] else ""
        lag = "has finished no event" if first.lag_s is None else f"is {duration(first.lag_s)} behind"
        yield Problem(
            kind="subscriber_slow",
            what=f"An export or subscriber of federation {first.federation} is {first.state}: {first.id} {lag}{more}",
            remedy=f"Check its process. If it is abandoned, `totalorder subscriptions end {first.id}` prints the "
            "command that ends it",
        )


def _replica_problems(replicas: tuple[ReplicaStatus, ...]) -> Iterator[Problem]:
    for state, (kind, predicate, remedy) in _REPLICA_PROBLEMS.items():
        if found := [each for each in replicas if each.state == state]:
            more = f" (and {len(found) - 1:,} more)" if found[1:] else ""
            detail = found[0].detail.rstrip(".")
            what = f"Replica {found[0].id}{more} {predicate}"
            yield Problem(kind=kind, what=f"{what}: {detail}" if detail else what, remedy=remedy)


def _keeping_problems(replicas: tuple[ReplicaStatus, ...]) -> Iterator[Problem]:
    if counts := [f"{each.id} has {each.kept_events:,}" for each in replicas if each.kept_events]:
        yield Problem(
            kind="events_kept",
            what=f"A service keeps events that it has dropped: {few(counts, _NAMED)}",
            remedy="List them with `totalorder service kept NAME --database URL`. Then run `service retry NAME ID` or "
            "`service drop NAME ID` for each",
        )


def _subscriber_problems(subscriptions: list[SubscriptionStatus]) -> Iterator[Problem]:
    if slow := [each for each in subscriptions if each.state == "slow"]:
        first, more = slow[0], f", and {len(slow) - 1:,} more are slow" if slow[1:] else ""
        yield Problem(
            kind="subscriber_slow",
            what=f"A subscriber is slow or stopped: {first.id} is {first.lag_events:,} events and "
            f"{duration(first.lag_s)} behind{more}",
            remedy=f"Check its process. If it is abandoned, run `totalorder subscriptions end {first.id}`",
        )


def _parking_problems(now: Observation) -> Iterator[Problem]:
    counts = [f"{id_} has {events:,}" for id_, events in parked_by_id(now.parked).most_common()]
    if counts:
        topic = next(each.topic for each in now.parked if each.events)
        yield Problem(
            kind="events_parked",
            what=f"Events are parked: {few(counts, _NAMED)}. Replicas differ unless all have parked the same events",
            remedy=f"Compare them with `totalorder parked list {topic}`. Then replay or drop the events",
        )
    elif unreadable := [each.topic for each in now.parked if each.id is None]:
        yield Problem(
            kind="events_parked",
            what=f"It is unknown whether events are parked: {few(unreadable, _NAMED)} cannot be read",
            remedy="Grant this user Read on each dead-letter topic, and check that its partitions have leaders",
        )


def producer_of(transaction: TransactionStatus) -> str:
    """Names the producer of a transaction as exactly as possible."""
    if transaction.transactional_id is not None:
        return f"transactional id {transaction.transactional_id[:100]!r}"
    return "a producer" if transaction.producer_id is None else f"producer {transaction.producer_id}"


def duration(seconds: float | None) -> str:
    """Formats a duration for people."""
    if seconds is None:
        return "?"
    for unit, size in (("days", 86_400), ("h", 3_600), ("min", 60)):
        if seconds >= 2 * size:
            return f"{seconds / size:,.0f} {unit}"
    return f"{seconds:.1f} s" if 0 < seconds < 10 else f"{seconds:.0f} s"
