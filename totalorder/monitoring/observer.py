"""Reads an `Observation` of a domain from Kafka.

The slice log shows whether the job is alive and which topics it reads. The newest stamps and cuts show how far it has
come. Grants and positions show the subscriptions. Progress is read after the offsets that it is compared with, so that
the time between two requests never appears as lag.

Ages come from the times in the domain's own topics wherever possible, because producers choose those of their events.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from totalorder.common.text import did_you_mean
from totalorder.errors import BrokerUnavailable, SettingsError, WireError
from totalorder.kafka.kafka_python.probe import KafkaProbe, Offsets, TopicInfo, by_partition
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.monitoring.assessment import MAX_LAG_S, SILENCE_S, DomainStatus, assess
from totalorder.monitoring.backlog import backlogs, expiries, first_pending, plausible, stamping_rate
from totalorder.monitoring.damage import CorruptionScan, lost_histories, stop_note, truncations
from totalorder.monitoring.observation import (
    Backlog,
    BacklogSlices,
    Brokers,
    DamageSign,
    FederationId,
    Frontier,
    Heartbeat,
    Observation,
    OpenTransaction,
    Subscription,
)
from totalorder.monitoring.parked import ParkedCounter
from totalorder.monitoring.slice_search import BacklogSearch, SliceSearch
from totalorder.monitoring.subscription_lag import DomainOffsets, LiveLag, SubscriptionLag
from totalorder.monitoring.subscriptions import SubscriptionTable
from totalorder.sequencer.wire.control import claim_in
from totalorder.sequencer.wire.cuts import LAST_CUTS, Cut, CutsAssembler, stamped_offsets, start_of_newest_trigger
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.records import Layout, decode_record
from totalorder.sequencer.wire.stamps import KafkaTopic
from totalorder.sequencer.wire.stamps_codec import decode_part

CONFIRM_S = 3.0
"""How long a suspected problem gets to show progress before it is reported."""
MAX_TRANSACTIONS = 100
"""The most partitions with open transactions that are listed: those with the most blocked offsets."""
_NAMED_TRANSACTIONS = 5
_TAIL = 16
_CLOCK_BEHIND_MS = 2_000

FederationDecoder = Callable[[Mapping[bytes, tuple[bytes, int]], str], Iterable[FederationId]]
"""Finds the ids of federations, given the records of the positions topic and the id of the stamps topic."""


class DomainObserver:
    """Observes one domain repeatedly. It is not thread-safe.

    Args:
        probe: The connection to Kafka, which `close` closes.
        domain: The domain's name.
        subscriptions: Whether to include the subscriptions and signs of damage. It needs permission to read positions.
        federation_ids: With this, the subscriptions include the ids of federations, whose format is in a higher layer.
        max_lag_s: See `assess`.
        wall_clock: The time in seconds since the Unix epoch.
    """

    def __init__(
        self,
        probe: KafkaProbe,
        domain: str,
        *,
        subscriptions: bool = True,
        federation_ids: FederationDecoder = lambda *_: (),
        max_lag_s: float = MAX_LAG_S,
        wall_clock: Callable[[], float] = time.time,
    ) -> None:
        self._probe, self._names, self._wall_clock = probe, DomainTopics(domain=domain), wall_clock
        self._with_subscriptions, self._max_lag_s = subscriptions, max_lag_s
        self._federation_ids = federation_ids
        self._table, self._table_id = SubscriptionTable(), ""
        self._read_to: Offsets = {}
        self._previous: Observation | None = None
        self._own: dict[str, TopicInfo] = {}
        self._starts: Offsets = {}
        self._lag, self._live_lag = SubscriptionLag(probe), LiveLag(probe)
        self._corruption = CorruptionScan(probe)
        self._parked = ParkedCounter(probe, domain)
        self._search = BacklogSearch(probe)
        self._newest_slice = 0, time.monotonic()
        """The timestamp of the slice log's newest record, and the monotonic time at which it was first seen."""
        self._open_since: dict[tuple[NamedPartition, int], int] = {}

    def close(self) -> None:
        """Closes the connections."""
        self._probe.close()

    def status(self) -> DomainStatus:
        """Returns the domain's status. The first call takes a few seconds longer if there seems to be a problem.

        Raises:
            SettingsError: The domain does not exist, or the client may not read it.
            WireError: One of the domain's topics holds an invalid record.
        """
        now = self.observe()
        if self._previous is None and now.outage is None:
            first = now
            while self._may_hide_dead_job(first, now):
                time.sleep(CONFIRM_S)
                self._previous, now = now, self.observe()
            suspected = assess(now, None, self._max_lag_s)
            if (suspected.problems or suspected.job.catch_up) and now is first:
                time.sleep(CONFIRM_S)
                self._previous, now = now, self.observe()
        status = assess(now, self._previous, self._max_lag_s)
        self._previous = now if now.outage is None else None
        return status

    def _may_hide_dead_job(self, first: Observation, now: Observation) -> bool:
        """If this machine's clock is behind, a heartbeat's age is unknown until the next one comes or is overdue."""
        is_behind = self._newest_slice[0] > 1000 * self._wall_clock() + _CLOCK_BEHIND_MS
        return is_behind and now.heartbeat == first.heartbeat and assess(now).job.state == "running"

    def observe(self) -> Observation:
        """Returns the current facts. An outage is one of them and raises no error."""
        facts: dict[str, Any] = {}
        try:
            with self._probe.session():
                self._gather(facts)
        except BrokerUnavailable as error:
            facts["outage"] = error.what
        facts.setdefault("time_ms", self._now_ms())
        return Observation(domain=self._names.domain, **facts)

    def _now_ms(self) -> int:
        """Returns this machine's time, or the domain's if that is later."""
        time_ms, seen_s = self._newest_slice
        return round(max(1000 * self._wall_clock(), time_ms + 1000 * (time.monotonic() - seen_s)))

    def _gather(self, facts: dict[str, Any]) -> None:
        """Adds facts one by one, so that an outage leaves those that were already known."""
        probe, names = self._probe, self._names
        up, self._own = probe.brokers(), self._own_topics()
        facts["brokers"] = _brokers(up, self._own)
        if any(len(topic.online) < len(topic.leaders) for topic in self._own.values()):
            raise BrokerUnavailable("Some of the domain's own partitions have no leader")
        self._starts = probe.starts([at for topic in self._own.values() for at in topic.leaders])
        slices = SliceSearch(probe, self._range(names.slices))
        key = slices.newest_key
        layout = None if key is None else key.layout
        asked_ms = self._now_ms()
        facts["heartbeat"] = self._heartbeat(layout)
        facts["time_ms"] = max(asked_ms, self._newest_slice[0])
        self._read_new(names.grants, lambda record: self._table.add_response(record.value, record.timestamp_ms))
        topics = self._event_topics(layout)
        facts["brokers"] = _brokers(up, self._own | topics)
        facts["topics"] = {name: len(topic.leaders) for name, topic in topics.items()}

        control = NamedPartition(names.control, 0)
        partitions = [control, *(at for topic in topics.values() for at in topic.online)]
        self._starts |= probe.starts(partitions)
        highs, ends = probe.ends(partitions, committed=False), probe.ends(partitions)
        facts["control_records"] = ends[control] - self._starts[control]
        if key is not None:
            sampled = {source[::2] for source in key.layout.sources}
            facts["unsampled"] = tuple(at for at in partitions if ends[at] and at not in sampled)
            facts["late"] = key.late
        cuts, trigger = self._last_cuts()
        facts["frontier"], stamped = self._stamped(trigger, partitions, topics)
        if stamped is not None:
            cut = trigger[-1]
            stamped[control] = self._after_claims(control, stamped[control], ends[control])
            facts["cut_events"] = int((cut.ends - cut.begins).sum())
            planned = by_partition(dict(zip(cut.sources, cut.ends.tolist(), strict=True)), topics)
            facts["backlog"] = self._job_backlog(planned, stamped, ends, topics, slices)
            facts["stamped_per_s"] = stamping_rate(cuts, facts["backlog"].since_ms, self._now_ms())
        elif facts["frontier"] is None and self._range(names.cuts)[2] == 0 and (first := slices.first_ends()):
            # The job has sampled offsets but never begun a batch, so everything since its first sample waits.
            known = by_partition(first, topics)
            begins = {at: max(known.get(at, 0), self._starts[at]) for at in partitions}
            begins[control] = self._after_claims(control, begins[control], ends[control])
            facts["backlog"] = self._job_backlog({}, begins, ends, topics, slices)
        facts["transactions"] = self._transactions(ends, highs)
        if self._with_subscriptions:
            facts["subscriptions"] = self._subscriptions(topics, stamped, ends, slices)
            if found := tuple(self._federation_ids(self._table.positions, self._own[names.stamps].topic_id)):
                facts["federation_ids"], facts["slice_ms"] = found, slices.newest_ms()
            facts["parked"] = tuple(self._parked.count(self._table.positions))
            now = Observation(domain=names.domain, **facts)
            facts["damage"] = tuple(self._damage(now, topics, stamped or {}, highs))
            if now.backlog is not None and assess(now, self._previous).job.state == "down":
                facts["expiries"] = tuple(expiries(probe, names, now.backlog, now.time_ms))
                facts["backlog_slices"] = self._backlog_slices(now.backlog, topics, slices)

    def _damage(
        self, now: Observation, topics: Mapping[str, TopicInfo], stamped: Offsets, highs: Offsets
    ) -> Iterator[DamageSign]:
        probe, beat = self._probe, now.heartbeat
        job_ms = max(beat.job[1] if beat and beat.job else 0, now.frontier.time_ms if now.frontier else 0)
        if now.time_ms - job_ms > 2 * (beat.interval_ms if beat else 0):
            yield from stop_note(probe, self._names.state, job_ms)

        if short := [at for at, offset in stamped.items() if highs[at] < offset]:
            yield from truncations(stamped, probe.ends(short, committed=False), topics)
        positions = {each.id: saved for each, saved, _ in self._table.subscriptions() if saved and not each.is_expired}
        yield from lost_histories(positions, probe.ends(self._own[self._names.stamps].online, committed=False))
        readers = [now.backlog, *(each.backlog for each in now.subscriptions)]
        yield from self._corruption.run(filter(None, readers), topics, self._table.damaged)

    # --- the domain's own topics --------------------------------------------------------------------------------------

    def _own_topics(self) -> dict[str, TopicInfo]:
        names = self._names
        wanted = [names.control, names.stamps, names.grants, names.cuts, names.slices]
        own = self._probe.topics(wanted + [names.positions] * self._with_subscriptions)
        if not own.keys() >= {names.control, names.stamps, names.grants}:
            domains = [name.removesuffix(".stamps") for name in self._probe.topic_names() if name.endswith(".stamps")]
            raise SettingsError(
                f"Unknown domain: Kafka does not have the topics of {names.domain!r}",
                remedy=f"{did_you_mean(names.domain, domains)}Check --domain and --bootstrap-servers. "
                "`totalorder sequence` creates a domain",
            )
        if own[names.grants].topic_id != self._table_id:
            self._table, self._table_id, self._read_to = SubscriptionTable(), own[names.grants].topic_id, {}
            self._lag, self._live_lag = SubscriptionLag(self._probe), LiveLag(self._probe)
            self._search = BacklogSearch(self._probe)
        return own

    def _range(self, topic: str) -> tuple[NamedPartition, int, int]:
        """Returns the first partition of one of the domain's own topics, with its offsets. It may not exist."""
        at = NamedPartition(topic, 0)
        return (at, self._starts[at], self._probe.ends([at])[at]) if topic in self._own else (at, 0, 0)

    def _records(self, at: NamedPartition, begin: int, end: int) -> Iterator[Any]:
        return self._probe.records({at: (max(begin, self._starts.get(at, 0)), end)})

    def _read_new(self, topic: str, take: Callable[[Any], None]) -> None:
        ends = self._probe.ends(self._own[topic].online if topic in self._own else [])
        spans = {at: (max(self._starts[at], self._read_to.get(at, 0)), end) for at, end in ends.items()}
        for record in self._probe.records(spans):
            take(record)
        self._read_to |= ends

    # --- the job ------------------------------------------------------------------------------------------------------

    def _heartbeat(self, layout: Layout | None) -> Heartbeat | None:
        at, first, end = self._range(self._names.slices)
        if first == end:
            return None
        interval_ms = layout.heartbeat_ms if layout else 0
        job, standby_ms = self._writers(at, end - _TAIL, end)
        if (newest_ms := standby_ms or (job[1] if job else 0)) != self._newest_slice[0]:
            self._newest_slice = newest_ms, time.monotonic()
        if job is None:
            begin = self._probe.offset_at(at, self._now_ms() - max(round(1000 * SILENCE_S), 5 * interval_ms))
            if 0 <= begin < end - _TAIL:
                job, _ = self._writers(at, begin, end - _TAIL)
        return Heartbeat(job=job, standby_ms=standby_ms, interval_ms=interval_ms)

    def _writers(self, at: NamedPartition, begin: int, end: int) -> tuple[tuple[int, int] | None, int | None]:
        """Returns the offset and time of the job's last record, and the time of a standby's record after it."""
        job = standby_ms = None
        for record in self._records(at, begin, end):
            with suppress(WireError):  # Every reader of the slice log ignores invalid records.
                if decode_record(record.value).is_standby:
                    standby_ms = record.timestamp_ms
                else:
                    job, standby_ms = (record.offset, record.timestamp_ms), None
        return job, standby_ms

    def _event_topics(self, layout: Layout | None) -> dict[str, TopicInfo]:
        if layout is not None:
            listed = {topic for topic, _ in layout.topics}
        else:  # A job of an earlier release writes no slice log.
            listed = {source.kafka_topic for cut in self._last_cuts()[1][-1:] for source in cut.sources}
        listed -= self._table.retired
        found = self._probe.topics({name for name, _ in listed} - {self._names.control})
        return {name: topic for name, topic in found.items() if KafkaTopic(name, topic.topic_id) in listed}

    def _last_cuts(self) -> tuple[list[tuple[int, Cut]], tuple[Cut, ...]]:
        """Returns the last cuts with the times of their records, and the cuts of the newest trigger.

        They start at the last key cut, which a restart writes, unless that would leave out the previous large trigger.
        """
        at, _, end = self._range(self._names.cuts)
        records = list(self._records(at, end - LAST_CUTS, end))
        headers = [dict(record.headers) for record in records]
        is_large = any("earlier" in each for each in headers[-2:])
        start = start_of_newest_trigger(headers, cuts_before=MAX_CUTS_PER_TRIGGER * is_large)

        assembler = CutsAssembler(domain=self._names.domain, seeks_newest=True)
        cuts: dict[int, tuple[int, Cut]] = {}
        for record, each in zip(records[start:], headers[start:], strict=True):
            cuts |= {cut.cut: (record.timestamp_ms, cut) for cut in assembler.add(record.value, each)}
        if not (trigger := assembler.trigger):
            return [], ()

        valid = [cuts[number] for number in sorted(cuts) if number <= trigger[-1].cut]
        firsts = [index for index, (_, cut) in enumerate(valid) if not cut.earlier]
        return valid[min(firsts[-_TAIL:], default=0) :], trigger

    def _frontier(self) -> tuple[Frontier | None, int]:
        """Returns the newest batch and the number of its cut. Every batch writes to every stamps partition."""
        at, _, end = self._range(self._names.stamps)
        for record in self._records(at, end - 1, end):
            part = decode_part(record.value)
            times = {"time_ms": part.time_ms, "took_ms": record.timestamp_ms - part.time_ms}
            return Frontier(batch=part.batch, g=part.g, incarnation=part.incarnation, **times), part.cut
        return None, 0

    def _stamped(
        self, trigger: Sequence[Cut], partitions: list[NamedPartition], topics: Mapping[str, TopicInfo]
    ) -> tuple[Frontier | None, Offsets | None]:
        """Returns the newest batch, and the offsets up to which the partitions are stamped."""
        frontier, stamped_cut = self._frontier()
        if not trigger:
            return frontier, None
        have_expired = frontier is None and self._starts[NamedPartition(self._names.stamps, 0)] > 0
        known = by_partition(stamped_offsets(trigger, trigger[-1].cut if have_expired else stamped_cut), topics)
        return frontier, {at: max(known.get(at, 0), self._starts[at]) for at in partitions}

    def _job_backlog(
        self, planned: Offsets, stamped: Offsets, ends: Offsets, topics: Mapping[str, TopicInfo], slices: SliceSearch
    ) -> Backlog:
        (backlog,) = backlogs(self._probe, [(stamped, ends)], self._now_ms())
        lost = sum(max(0, self._starts[at] - end) for at, end in planned.items() if at in ends and at.topic in topics)
        waiting = first_pending(backlog, {**self._own, **topics})
        return replace(backlog, since_ms=slices.sampled_ms(waiting, backlog.since_ms) if waiting else None, lost=lost)

    def _backlog_slices(self, backlog: Backlog, topics: Mapping[str, TopicInfo], slices: SliceSearch) -> BacklogSlices:
        unstamped = first_pending(backlog, {**self._own, **topics})
        if not (waiting := {at: offset for at, offset in unstamped.items() if at.topic in topics}):
            return BacklogSlices()
        span = slices.span_before(waiting)
        return BacklogSlices(is_complete=False) if span is None else self._search.run(span, waiting)

    def _after_claims(self, control: NamedPartition, begin: int, end: int) -> int:
        """Skips the job's own claims, which get no stamp and no response."""
        for record in list(self._records(control, begin, min(end, begin + _TAIL))):
            if claim_in(record.value) is None:
                break
            begin = record.offset + 1
        return begin

    def _transactions(self, ends: Offsets, highs: Offsets) -> tuple[OpenTransaction, ...]:
        spans = [(at, end, highs[at]) for at, end in ends.items() if end < highs[at]]
        spans = sorted(spans, key=lambda span: span[1] - span[2])[:MAX_TRANSACTIONS]
        times = self._probe.first_times(spans, committed=False)
        now_ms = self._now_ms()
        # A transaction is at least as old as the first observation of it, whatever its records' timestamps are.
        seen = self._open_since = {span[:2]: self._open_since.get(span[:2], now_ms) for span in spans}
        since = {span: plausible(times.get(span), seen[span[:2]]) or seen[span[:2]] for span in spans}
        found = []
        for number, span in enumerate(sorted(spans, key=since.__getitem__)):
            at, offset, high = span
            is_named = number < _NAMED_TRANSACTIONS
            producer_id, name, started_ms = self._probe.transaction(at, offset) if is_named else (None, None, None)
            found.append(
                OpenTransaction(
                    topic=at.topic,
                    partition=at.partition,
                    offset=offset,
                    blocked=high - offset,
                    since_ms=started_ms or since[span],
                    producer_id=producer_id,
                    transactional_id=name,
                )
            )
        return tuple(found)

    # --- subscriptions ------------------------------------------------------------------------------------------------

    def _subscriptions(
        self, topics: Mapping[str, TopicInfo], stamped: Offsets | None, ends: Offsets, slices: SliceSearch
    ) -> tuple[Subscription, ...]:
        self._read_new(
            self._names.positions, lambda each: self._table.add_position(each.key, each.value, each.timestamp_ms)
        )
        listed = list(self._table.subscriptions())
        active = {each.id: progress for each, progress, _ in listed if progress is not None and not each.is_expired}
        domain = DomainOffsets(
            time_ms=self._now_ms(),
            topics=topics,
            stamps=self._own[self._names.stamps],
            starts=self._starts,
            stamped=ends if stamped is None else stamped,  # The cuts have expired, so every event may have a stamp.
            ends=ends,
            skipped=self._table.skipped,
        )

        by_id = self._lag.measure(active, domain)
        finished = {each.id: offsets for each, _, offsets in listed if offsets is not None and each.id in by_id}
        by_id |= self._live_lag.measure(by_id, finished, domain, slices)
        return tuple(replace(each, backlog=by_id.get(each.id)) for each, _, _ in listed)


def _brokers(up: frozenset[int], topics: Mapping[str, TopicInfo]) -> Brokers:
    return Brokers(
        up=tuple(sorted(up)),
        down=tuple(sorted({broker for topic in topics.values() for broker in topic.replicas} - up)),
        offline_partitions=sum(len(topic.leaders) - len(topic.online) for topic in topics.values()),
        under_replicated_partitions=sum(topic.under_replicated for topic in topics.values()),
    )
