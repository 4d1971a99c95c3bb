"""Reads a plan's offset ranges with the built-in Kafka client, and explains why a range cannot be read."""

import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import suppress

from totalorder.common.text import few
from totalorder.errors import BrokerUnavailable, Error, SettingsError, StateError, TopicChanged
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.kafka.block import RecordBlock
from totalorder.kafka.config import plain_names
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.fetching.ranges import Failure, RangeFetcher
from totalorder.kafka.losses import OTHER_REPLICA, corruption_remedy
from totalorder.kafka.throttling import THROTTLING
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.stamps import Source

QUIET_S = 0.5
"""How long no records may arrive before the reader checks whether a topic was deleted."""
_POLL_S = 0.1
_NAMED = 5
_UNSUPPORTED = ("proxy.url", "sasl.kerberos.domain.name")
"""Our client applies these settings, but the job also writes through Spark's, which would ignore them."""


class DamagedRecords(StateError):
    """The records of `source` at `offsets` are corrupt. More damage may follow, even at the next offset."""

    source: Source
    offsets: range


OnDamage = Callable[[DamagedRecords], object]


def check_job_settings(bootstrap_servers: str, kafka: Mapping[str, str]) -> None:
    """Raises SettingsError unless a job can use these client settings. It does not connect."""
    for name in plain_names(kafka):
        if name in _UNSUPPORTED:
            raise SettingsError(
                f"kafka.{name} cannot be set: Spark's Kafka client does not support it", remedy="Remove the setting."
            )
    RangeReader(bootstrap_servers, kafka, timeout_s=0).close()


class RangeReader:
    """Reads one plan at a time, for one set of connection settings. It keeps its connections between plans."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str], *, timeout_s: float) -> None:
        """`timeout_s` limits each check of topic ids. Raises SettingsError."""
        self._fetcher = RangeFetcher(bootstrap_servers, kafka, self._check_ids)
        self._metadata = MetadataClient(bootstrap_servers, kafka, timeout_s=timeout_s)
        self._planned: Mapping[str, str] = {}

    def close(self) -> None:
        """Closes the connections."""
        self._fetcher.close()
        self._metadata.close()

    def read(self, plan: ReadPlan, *, on_damage: OnDamage | None = None) -> Iterator[tuple[int, RecordBlock]]:
        """Yields all committed records of the plan's ranges as pairs of a range's index and a non-empty block.

        Records are in offset order within a range, and ranges come in any order. Raises StateError for offsets that
        Kafka no longer has, TopicChanged if a topic was deleted or recreated, and BrokerUnavailable if none of the
        remaining records arrive for `silence_s`.

        Raises DamagedRecords after yielding the partition's earlier records. With `on_damage`, it passes the error to
        that function instead, and continues after the damage.
        """
        if len({(part.topic, part.partition) for part in plan.ranges}) < len(plan.ranges):
            raise Error("Read plan has two ranges of one partition", remedy="Report this as a bug")
        indexes = {Partition.of(part.source): at for at, part in enumerate(plan.ranges)}
        self._planned = {part.topic: part.topic_id for part in plan.ranges if part.topic_id}
        self._fetcher.start({Partition.of(part.source): range(part.begin, part.end) for part in plan.ranges})
        unread = self._fetcher.unread
        advanced_s = checked_s = time.monotonic()
        while unread:
            for partition, block in self._fetcher.poll(_POLL_S):
                yield indexes[partition], block
            if (failure := self._fetcher.failure()) is not None:
                if failure.kind == "removed":  # A recreated topic lacks the planned offsets too.
                    self._check_ids(self._planned)
                error = _unreadable(plan.ranges[indexes[failure.partition]], failure, plan.control)
                if on_damage is None or not isinstance(error, DamagedRecords):
                    raise error
                on_damage(error)
                self._fetcher.skip(failure)
            before, unread, now_s = unread, self._fetcher.unread, time.monotonic()
            if unread != before:
                advanced_s = checked_s = now_s
            elif now_s - advanced_s >= plan.silence_s:
                raise self._timed_out(plan, {plan.ranges[indexes[at]]: offset for at, offset in unread.items()})
            elif now_s - checked_s >= QUIET_S:
                self._check_missing()
                checked_s = time.monotonic()

    def _check_missing(self) -> None:
        """A deleted topic never sends records. Two lookups must agree, since a broker may not know a new topic yet."""
        with suppress(BrokerUnavailable):  # The plan's timeout decides how long an outage is tolerated.
            self._check_ids({name: id_ for name, id_ in self._planned.items() if name in self._fetcher.missing})

    def _check_ids(self, ids: Mapping[str, str]) -> Collection[str]:
        """Returns the topics for which any leader reports another id. Raises TopicChanged if the plan has one."""
        reported = self._metadata.reported_ids(ids) if ids else {}
        changed = {name: other for name, found in reported.items() for other in found - {ids[name]}}
        for name in sorted(changed.keys() & self._planned.keys()):
            did = "deleted and recreated" if changed[name] else "deleted"
            raise TopicChanged(
                f"Topic was {did} before all of its records were stamped: {name} (planned id {ids[name]}, "
                f"current id {changed[name]})",
                remedy="Start the job again",
            )
        return changed

    def _timed_out(self, plan: ReadPlan, unread: Mapping[Range, int]) -> BrokerUnavailable:
        parts = sorted(unread, key=lambda part: (part.topic, part.partition))
        named = [f"{part.topic}[{part.partition}] {unread[part]} to {part.end}" for part in parts]
        trouble, remedy = self._fetcher.trouble(), "Check that the brokers run and can be reached"
        if isinstance(trouble, Error):
            remedy, trouble = trouble.remedy or remedy, trouble.what
        cause = f"; last client error: {trouble}" if trouble else ""
        return BrokerUnavailable(
            f"Fetch timed out: Kafka at {plan.bootstrap_servers} sent no records for {plan.silence_s:g} s. Still "
            f"missing: {few(named, _NAMED)}{cause}{THROTTLING.suffix()}",
            remedy=remedy,
        )


def _unreadable(wanted: Range, failure: Failure, control: str) -> Error:
    name, offsets = f"{wanted.topic}[{wanted.partition}]", f"offsets {wanted.begin} to {wanted.end}"
    match failure.kind:
        case "removed":
            return StateError(
                f"Records were removed before they were stamped: {name}, in {offsets} ({failure.reason})",
                remedy="Set retention.ms and retention.bytes to cover the longest downtime of the job. "
                'Set on_data_loss = "record" to continue and record the loss in the total order',
            )
        case "damaged":
            error = DamagedRecords(
                f"Cannot read a record: {name}, offsets {failure.offsets[0]} to {failure.offsets[-1]}: "
                f"{failure.reason}",
                remedy=OTHER_REPLICA if wanted.topic == control else corruption_remedy(wanted.source),
            )
            error.source, error.offsets = wanted.source, failure.offsets
            return error
        case "unauthorized":
            return Error(f"Not authorized to read {name}: {failure.reason}", remedy="Grant the job READ on the topic")
    return Error(f"The broker refused to return {name}, {offsets}: {failure.reason}", remedy="Check the broker's log")
