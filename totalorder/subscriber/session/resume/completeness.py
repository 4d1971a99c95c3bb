"""Finds the events that a start at the earliest point would miss, for `initial="complete"` (docs/adr/0089).

Each function returns a description of what is missing, which is empty if nothing is.
"""

import logging
from collections.abc import Collection, Sequence

from totalorder.errors import EventsLost
from totalorder.kafka.scan import read_onward
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.control import Answer, Grant, Retired, Skipped
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.position import AcknowledgedProgress
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.fetch.stamps_scanner import Others
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.text import few

_LOG = logging.getLogger("totalorder.subscriber")
_MAX_NAMED = 5
_SEQUENCE = "totalorder.sequence"
"""The last header of each record that an export writes."""
_FROM_COPY = 'Restore a dump of another replica\'s database, and pass initial="stored:ITS_ID"'


def incomplete(id: str, missing: str) -> EventsLost:  # noqa: A002
    """Return the error that refuses a new id."""
    return EventsLost(
        f"History is incomplete: new subscriber {id!r} would lack {missing}",
        remedy=f'{_FROM_COPY}. To start without those events, pass initial="earliest"',
    )


def warn_of_incomplete(id: str, store: object, missing: str) -> None:  # noqa: A002
    """Log that an empty store starts without some events."""
    _LOG.warning(
        "subscriber %r starts in %s without %s, so it may differ from older replicas. %s. "
        'initial="complete" refuses such a start',
        *(id, store, missing, _FROM_COPY),
    )


def missing_before(
    start: AcknowledgedProgress | None, grant: Grant, choice: TopicFilter, answers: Sequence[Answer]
) -> str:
    """Describe the events before a start, for which None stands for the grant.

    A topic's clock counts all its events since the domain began, so it also covers those whose stamps have expired.
    """
    counts = {name: grant.clock[name] if start is None else start.clock[grant.ids[name]] for name in grant.topics}
    if short := [f"{count:,} of {name!r}" for name, count in counts.items() if count]:
        return f"the first events ({few(short, _MAX_NAMED)}), because Kafka has deleted events or their stamps"

    for answer in answers:
        if not isinstance(answer, Retired | Skipped) or answer.g > grant.g:
            continue
        if answer.lost and (grant.topic_by != "topic" or choice.selects(answer.topic)):
            return f"records of {answer.topic!r} that Kafka deleted before they were stamped"
        if isinstance(answer, Retired) and answer.topic not in counts and choice.selects(answer.topic):
            return f"the events of the deleted topic {answer.topic!r}"
    return ""


def missing_in_export(transport: Transport, topics: Collection[str], others: Others) -> str:
    """Describe the records that an export has numbered before the first one in its ordered topic."""
    for topic in sorted(topics):
        first = _first_record(transport, topic, others)
        if first is None or not first.headers:
            continue
        name, number = first.headers[-1]
        if name == _SEQUENCE and number and number != b"1":
            return f"the export's first records, because {topic!r} starts at number {number.decode('latin-1'):.20}"
    return ""


def _first_record(transport: Transport, topic: str, others: Others) -> Record | None:
    if transport.partitions(topic) != 1:
        return None
    at = Partition(topic, 0)

    def polled(records: list[Record]) -> None:
        others([record for record in records if record.topic != topic], bool(records))

    begin = transport.beginning_offsets([at])[at]
    end = transport.end_offsets([at])[at]
    count = 1
    while not (found := read_onward(transport, at, begin, min(end, begin + count), polled)) and begin + count < end:
        count *= 16  # the topic starts with an aborted transaction
    return found[0] if found else None


def missing_at_site(transport: Transport, domain: str, topics: Collection[str], topic_by: str) -> str:
    """Describe the events whose stamps have expired. Without a grant, each topic's oldest stamp shows their number."""
    partitions = transport.partitions(DomainTopics(domain=domain).stamps)
    for topic in sorted(topics):
        choice = TopicFilter((topic,))
        locator = StartLocator(transport, domain, choice, partitions, lambda *_: None)
        if not any(locator.log.begins.values()):
            break
        is_unused = topic_by == "topic" and not _has_had_records(transport, topic)
        if not is_unused and (first := locator.first_n()) != 1:
            count = "" if first is None else f"{first - 1:,} "
            return f"the first {count}events of {topic!r}, because their stamps have expired"
    return ""


def _has_had_records(transport: Transport, topic: str) -> bool:
    partitions = [Partition(topic, number) for number in range(transport.partitions(topic))]
    return bool(partitions) and any(transport.end_offsets(partitions).values())
