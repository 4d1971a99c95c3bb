"""Warns about topics that may never deliver an event, because a mistyped topic looks like an idle one."""

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Retired
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.delivery.waits import Wait
from totalorder.subscriber.monitoring.reporter import LOG

_MAX_SHOWN = 10
"""The maximum number of topics in one round of warnings or metadata requests."""
_REQUEST_EACH_S = 30.0
_EXACT = "(names match exactly; use pattern= or --pattern for a regular expression)"
_ABSENT = f'no Kafka topic "%s" on this broker: waiting for it to be created {_EXACT}'
_UNREAD = (
    'domain %s does not read Kafka topic "%s", so its new events are not delivered: check the sequencer\'s topics or '
    'pattern, and its log for "topic refused" and "topic retired". A new topic is admitted within topic_poll_s'
)


def warn_of_unseen(
    grant: Grant, topics: Collection[str], *, domain: str, transport: Transport, listed: DomainTopicList | None = None
) -> None:
    """Log a warning for each of these granted topics that the domain does not read. Raises BrokerUnavailable.

    Without the domain's list of topics, a Kafka topic that exists and is empty causes no warning.
    """
    topics = set(topics) - {DomainTopics(domain=domain).services}  # It exists only once the domain has a service.
    if grant.topic_by != "topic":
        for name in [name for name in sorted(topics) if not grant.clock[name]][:_MAX_SHOWN]:
            LOG.warning(
                'no event of topic "%s" in domain %s so far: waiting for the first one %s', name, domain, _EXACT
            )
        return

    # A grant has offsets for every topic that the domain has stamped and has not retired.
    doubtful = sorted(set(topics) - {source.topic for source in grant.next_offsets})
    if not doubtful or (listed is not None and warn_of_unread(doubtful, listed, transport)):
        return

    absent, present = _missing_and_present(doubtful, transport)
    for name in absent:
        LOG.warning(_ABSENT, name)

    held = {at.topic for at, end in transport.end_offsets(present).items() if end} if present else set()
    for name in sorted(held)[:_MAX_SHOWN]:
        if grant.clock[name]:  # It was retired, or recreated and has not been admitted.
            LOG.warning(_UNREAD, domain, name)
            continue
        LOG.warning(
            'Kafka topic "%s" has events, but domain %s has stamped none: check that its sequencer reads the topic',
            name,
            domain,
        )
    if more := sorted(held)[_MAX_SHOWN:]:
        LOG.warning("domain %s does not seem to read these Kafka topics either: %s", domain, _quoted(more))


def warn_of_unread(topics: Collection[str], listed: DomainTopicList, transport: Transport) -> bool:
    """Log a warning that names each of these Kafka topics that the domain does not read.

    Returns False, without a warning, if the domain's list of topics is not available. Raises BrokerUnavailable.
    """
    if (read := listed.look_up(transport)) is None:
        return False
    optional = DomainTopics(domain=listed.domain).services
    unread = sorted(set(topics) - read.names - {optional}) if read.topic_by in (None, "topic") else []
    for name in unread[:_MAX_SHOWN]:
        if transport.partitions(name):
            LOG.warning(_UNREAD, listed.domain, name)
        else:
            LOG.warning(_ABSENT, name)
    if more := unread[_MAX_SHOWN:]:
        LOG.warning("domain %s does not read these topics either: %s", listed.domain, _quoted(more))
    return True


def warn_of_retired(answer: Answer, is_wanted: Callable[[str], bool], domain: str) -> None:
    """Log a warning if the response retires a Kafka topic that `is_wanted`."""
    if isinstance(answer, Retired) and is_wanted(answer.topic):
        LOG.warning(
            'domain %s retired Kafka topic "%s" (id %s) at g %d: its later events will not be delivered, unless the '
            "sequencer admits a new topic with that name",
            domain,
            answer.topic,
            answer.topic_id,
            answer.g,
        )


def _quoted(names: Sequence[str]) -> str:
    return ", ".join(f'"{name}"' for name in names)


def _missing_and_present(names: Sequence[str], transport: Transport) -> tuple[list[str], list[Partition]]:
    """Return the missing topics and the partitions of the existing ones. Each missing topic costs a round trip."""
    absent: list[str] = []
    present: list[Partition] = []
    for name in names:
        count = transport.partitions(name)
        present += [Partition(name, number) for number in range(count)]
        if not count:
            absent.append(name)
        if len(absent) == _MAX_SHOWN:
            break
    return absent, present


class UnstampedPartitions:
    """Detects new events in partitions that have never been stamped.

    Such partitions are not read, because only stamps give the offset to start from. So this class checks their end
    offsets periodically.
    """

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._request_at = -math.inf
        self._turn = 0
        self._due = deque[str]()
        """The topics still to check in this round."""
        self._counts: dict[str, int] = {}
        """The partition count of each topic at its last check."""
        self._ends: dict[Partition, int] = {}
        """The end offsets at the first check, or 0 for partitions created since."""
        self._published: dict[str, Partition] = {}
        """For each topic, one partition with new events that are not stamped."""

    def waits(
        self, now: float, topics: Collection[str], read: Collection[Source], stamps_partitions: int
    ) -> list[Wait]:
        """Return waits for events published since the first check, in partitions of `topics` that are not `read`.

        This runs inside the application's poll, so each call checks one topic and does not retry.
        """
        if topics and not self._due and now >= self._request_at:
            self._request_at = now + _REQUEST_EACH_S
            self._due.extend(self._next(topics, {source.topic for source in read}))
        if topics and self._due and (name := self._due.popleft()) in topics:
            with suppress(BrokerUnavailable):  # outages are reported elsewhere
                self._check_topic(name, {(source.topic, source.partition) for source in read})
        return [
            Wait(
                kind="stamps",
                topic=name,
                source=at.source,
                offset=self._ends[at],
                stamps_partition=stamps_partition(name, stamps_partitions),
            )
            for name, at in self._published.items()
            if name in topics and not any((source.topic, source.partition) == at[:2] for source in read)
        ]

    def _check_topic(self, name: str, read: Collection[tuple[str, int]]) -> None:
        count = self._transport.partitions(name, once=True)
        known = self._counts.get(name)
        partitions = [Partition(name, number) for number in range(count) if (name, number) not in read]
        ends = self._transport.end_offsets(partitions, once=True) if partitions else {}
        if self._published.get(name) not in ends:
            self._published.pop(name, None)
        for at, end in ends.items():
            is_new = known is not None and at.number >= known
            if end > self._ends.setdefault(at, 0 if is_new else end):
                self._published.setdefault(name, at)
        self._counts[name] = count

    def _next(self, topics: Collection[str], read: Collection[str]) -> list[str]:
        """Return the next topics to check, round-robin: first those with no partition being read, then the others."""
        names = sorted(topics)
        turn = self._turn
        self._turn += 1
        unread = [name for name in names if name not in read]
        others = [name for name in names if name in read]
        return _in_turn(unread, turn) + _in_turn(others, turn)


def _in_turn(names: list[str], turn: int) -> list[str]:
    first = turn % max(1, math.ceil(len(names) / _MAX_SHOWN)) * _MAX_SHOWN
    return names[first : first + _MAX_SHOWN]
