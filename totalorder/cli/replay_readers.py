"""Refuses a replay that would reach a reader which has already handled the event (docs/adr/0100)."""

import re
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import cache

from totalorder.cli.options import shown
from totalorder.cli.replay_targets import Target
from totalorder.errors import Error
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.monitoring.subscriptions import Listed, SubscriptionTable
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.api.dead_letter import DeadLetterHeader

_OVERRIDE = "If a second copy harms no reader, add --to-all-readers"


class ReplayReaders:
    """`parked` describes all events on the dead-letter topic."""

    def __init__(self, transport: Transport, parked: Iterable[DeadLetterHeader]) -> None:
        self._transport = transport
        self._subscriptions = cache(self._read_subscriptions)
        self._parked_by = defaultdict[tuple[object, ...], set[str]](set)
        for about in parked:
            self._parked_by[_event(about)].add(about.id)

    def check(self, about: DeadLetterHeader, target: Target) -> None:
        """Raises Error unless the copy is only for the subscribers that have parked the event."""
        topic = target.at.topic
        parked_by = self._parked_by[_event(about)]
        names = ", ".join(sorted(parked_by))
        remedy = f"Subscribe {names} to a topic that nothing else reads, and give it as --to. {_OVERRIDE}"

        # Nothing lists the plain Kafka consumers of the event's own topic, or the replicas that will read it later.
        if about.topic != about.kafka_topic:
            reason = f"its key or a header names its topic, so every reader of {about.topic} would get it a second time"
            raise _stays(about, reason, _OVERRIDE)
        if topic in (about.kafka_topic, target.source[0]):
            reason = f"every reader of {topic} would get it a second time, also those that have handled it"
            raise _stays(about, reason, remedy)

        readers = {each.subscription.id for each in self._subscriptions(about.domain) if _reads(each, topic)}
        if others := sorted(readers - parked_by):
            raise _stays(about, f"{topic} is also read by {', '.join(others)}, and only {names} parked it here", remedy)

    def _read_subscriptions(self, domain: str) -> list[Listed]:
        table = SubscriptionTable()
        names = DomainTopics(domain=domain)
        for record in self._records(names.grants):
            table.add_response(record.value, record.timestamp_ms)
        for record in self._records(names.positions):
            table.add_position(record.key, record.value, record.timestamp_ms)
        return list(table.subscriptions())

    def _records(self, topic: str) -> Iterator[Record]:
        for number in range(self._transport.partitions(topic)):
            yield from records_of(self._transport, Partition(topic, number), None)


def _event(about: DeadLetterHeader) -> tuple[object, ...]:
    return about.domain, about.kafka_topic, about.topic_id, about.partition, about.offset


def _reads(listed: Listed, topic: str) -> bool:
    """A pattern also covers the topics that its subscriber has not noticed yet."""
    patterns = () if listed.progress is None else listed.progress.patterns.values()
    return topic in listed.subscription.topics or any(re.fullmatch(pattern, topic) for pattern in patterns)


def _stays(about: DeadLetterHeader, reason: str, remedy: str) -> Error:
    return Error(shown(f"{about.label} stays parked: {reason}"), remedy=shown(remedy))
