"""Chooses where `totalorder parked replay` publishes each event."""

from contextlib import suppress
from functools import cache
from typing import Literal, NamedTuple

from totalorder.cli.options import shown
from totalorder.errors import BrokerUnavailable, Error, SettingsError
from totalorder.kafka.producing.state import KEY, MAX_STATE_BYTES
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics, log_digest
from totalorder.sequencer.wire.safe_json import parse_json
from totalorder.sites.core.position import FederationPosition
from totalorder.subscriber.api.dead_letter import ParkedEvent
from totalorder.subscriber.api.ordered_records import OFFSET, POSITION, SITE, Headers, original_of

_Writer = Literal["export", "cdc export", "others", "unknown"]


class Target(NamedTuple):
    """Where an event is published, and with which headers.

    `source` is the topic, partition and offset at which it was first published. Its exported copies share that.
    """

    at: Partition
    headers: Headers
    source: tuple[str, int, str]


class OtherSite(Error):
    """Another region has to replay the event."""


class ReplayTargets:
    """`to` is the user's topic for all events, or None."""

    def __init__(self, transport: Transport, to: str | None) -> None:
        self._transport, self._to = transport, to
        self._writer_of = cache(self._find_writer)

    def of(self, parked: ParkedEvent) -> Target:
        """Returns an event's target. It keeps the partition's number, so that the key stays in it."""
        about, original = parked.about, original_of(parked.headers)
        topic = about.kafka_topic if self._to is None else self._to
        number, headers = about.partition, tuple(parked.headers)
        source = about.kafka_topic, about.partition, str(about.offset)
        # An application may have copied the export's headers to an ordinary event.
        is_exported = original is not None and self._writer_of(about.kafka_topic) in ("export", "unknown")
        if original is not None and is_exported and self._to in (None, original.topic):
            topic, number, headers = original.topic, original.partition, tuple(original.headers)
            source = original.topic, original.partition, _last_header(parked, OFFSET)
            if self._to is None:
                self._require_own_site(parked, topic)

        # Otherwise anyone who can write to the dead-letter topic could make the operator write to an internal topic.
        if self._is_internal(topic):
            raise _stays(parked, f"{topic} is an internal topic of a domain", "another")
        if not (count := self._transport.partitions(topic)):
            raise _stays(parked, f"there is no topic {topic}", "an existing")
        if (is_exported and topic == about.kafka_topic) or self._writer_of(topic) in ("export", "cdc export"):
            raise _stays(parked, f"{topic} is an ordered topic, which only its export may write", "another")
        return Target(Partition(topic, number % count), headers, source)

    def _require_own_site(self, parked: ParkedEvent, topic: str) -> None:
        """Regions share no dead-letter topic, so only the one that published an event may replay it."""
        try:
            position = FederationPosition.parse(_last_header(parked, POSITION))
        except SettingsError:  # The export reads a single domain.
            return
        site = _last_header(parked, SITE)
        logs = {cursor.site: cursor.log for cursor in position.cursors}
        own_log = self._transport.topic_id(DomainTopics(domain=parked.about.domain).stamps)
        if logs.get(site) == log_digest(own_log):
            return

        what = (
            f"{parked.about.label} stays parked: it was published at site {site}, and a replay in each region would "
            "take effect twice in all of them"
        )
        remedy = (
            f"Replay it at {site}, and drop it here. If {site} is lost or has no service that parks, select it in one "
            f"region only, and add --to {topic} --to-all-readers"
        )
        raise OtherSite(shown(what), remedy=shown(remedy))

    def _is_internal(self, topic: str) -> bool:
        """Returns whether a topic has the name of an internal topic, and that domain's control topic may exist."""
        domain, _, kind = topic.rpartition(".")
        if not domain or f"d.{kind}" not in DomainTopics(domain="d").own():
            return False
        try:
            return bool(self._transport.partitions(f"{domain}.control"))
        except Error:  # ACLs may hide it.
            return True

    def _find_writer(self, topic: str) -> _Writer:
        """Reads `<topic>.position`. Its name is not enough, because KafkaPositions may have such a topic too."""
        at = Partition(f"{topic}.position", 0)
        try:
            record = next(records_of(self._transport, at, None), None) if self._transport.partitions(at.topic) else None
        except BrokerUnavailable:
            raise
        except Error:  # ACLs may hide it.
            return "unknown"

        if record is not None and record.key == KEY:
            with suppress(ValueError):
                if isinstance(state := parse_json(record.value or b"", MAX_STATE_BYTES), dict) and "export" in state:
                    return "cdc export" if "cdc" in state else "export"
        return "others"


def _stays(parked: ParkedEvent, reason: str, other: str) -> Error:
    what = f"{parked.about.label} stays parked: {reason}"
    remedy = f"Give {other} topic with --to, or drop the event"
    return Error(shown(what), remedy=remedy)


def _last_header(parked: ParkedEvent, name: str) -> str:
    return (dict(parked.headers).get(name) or b"").decode(errors="replace")
