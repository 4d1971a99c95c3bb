"""Writes a recovered checkpoint: the initial state, the start offsets of the next batch and the domain record."""

from collections.abc import Mapping
from dataclasses import replace

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.storage.files import FileStore
from totalorder.sequencer.completion import AGAIN, Completion
from totalorder.sequencer.recovery import Recovery
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.streaming.checkpoint.directory import RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic, TopicState
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source.initial_state import write_initial_state


def beginning(settings: Settings, made: Recovery, last: Completion) -> BatchEnd:
    """Returns the offsets at which the next batch starts.

    Raises StateError if a stamped event lies after them or an unanswered request lies before them.
    """
    cut, offsets = last.cut, last.cut.ends if last.is_over else last.cut.begins
    at = dict(zip(cut.sources, offsets.tolist(), strict=True))
    cold, hot = made.state.cold, made.state.hot
    for (rank, partition), offset in zip(cold.sources, hot.next_offsets.tolist(), strict=True):
        source = Source(*cold.kafka_topics[rank], partition)
        if offset > at.get(source, offset):
            raise StateError(
                f"Cannot recover: {source.topic}[{partition}] is stamped up to offset {offset}, but cut {cut.cut} ends "
                "earlier",
                remedy=AGAIN,
            )
    control = next(source for source in cut.sources if source.topic == settings.own_topics.control)
    upcoming = made.control.upcoming()
    if made.control.next_offset > at[control] or (upcoming is not None and upcoming < at[control]):
        raise StateError(
            f"Cannot recover: the request at offset {upcoming} of {control.topic} has no response, but cut {cut.cut} "
            "lies after it",
            remedy=AGAIN,
        )
    topics = _event_topics(settings, made, last)
    return BatchEnd(cut=cut.cut - (not last.is_over), order=0, ends=_by_number(topics, at, control))


def write(
    store: FileStore, settings: Settings, made: Recovery, last: Completion, record: DomainRecord, begin: BatchEnd
) -> None:
    """Writes the initial state, and then the domain record that makes the directory a checkpoint."""
    state = made.result
    config = replace(state.cold.config, identity=record.identity, incarnation=record.incarnation)
    recovered = write_initial_state(store, replace(state, cold=replace(state.cold, config=config)), begin)
    topics = _event_topics(settings, made, last)
    store.write(RECORD, replace(record, topics=topics, orders=(last.cut.topic_order,), recovered=recovered).encode())


def _by_number(topics: tuple[EventTopic, ...], at: Mapping[Source, int], control: Source) -> dict[int, tuple[int, ...]]:
    """Groups the offsets by each topic's number in the domain record. The control topic is number 0."""
    numbers = {topic.topic_id: number for number, topic in enumerate(topics, 1) if topic.state == "read"}
    ends: dict[int, dict[int, int]] = {}
    for source, offset in at.items():
        if source == control:
            ends[0] = {0: offset}
        elif source.topic_id in numbers:
            ends.setdefault(numbers[source.topic_id], {})[source.partition] = offset
    return {number: tuple(parts[part] for part in sorted(parts)) for number, parts in sorted(ends.items())}


def _event_topics(settings: Settings, made: Recovery, last: Completion) -> tuple[EventTopic, ...]:
    """Returns every topic that the domain ever read. Those that are not in the last cut are deleted or retired."""
    cold = made.state.cold
    control = settings.own_topics.control
    read = dict.fromkeys(source.kafka_topic for source in last.cut.sources if source.topic != control)
    retired = {cold.kafka_topics[rank] for rank in cold.retired}
    return tuple(
        EventTopic(
            name=topic.name,
            topic_id=topic.topic_id,
            starts={at.partition: offset for at, offset in made.starts.items() if at.kafka_topic == topic},
            state=_state(topic, read, retired),
        )
        for topic in dict.fromkeys([*read, *cold.kafka_topics])
    )


def _state(topic: KafkaTopic, read: Mapping[KafkaTopic, object], retired: set[KafkaTopic]) -> TopicState:
    if topic in retired:
        return "retired"
    return "read" if topic in read else "gone"
