"""Compares progress beyond the stamps with the stamps that have been written since."""

from collections.abc import Sequence

import numpy as np

from totalorder.errors import EventsLost
from totalorder.kafka.block import Ints
from totalorder.sequencer.wire.control import Answer
from totalorder.sequencer.wire.position import Ahead
from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.sequencer.wire.stamps import Source
from totalorder.subscriber.fetch.seek import StartLocator
from totalorder.subscriber.live_position import (
    AnyPosition,
    LivePosition,
    confirmed_of,
    fold,
    fold_all,
    scope_of,
    without_prefix,
)
from totalorder.subscriber.position import Position
from totalorder.subscriber.reading.machine import losses_in
from totalorder.subscriber.reading.topic_filter import TopicFilter


def ahead_of(position: AnyPosition, choice: TopicFilter) -> Ahead | None:
    """Return a position as progress in the chosen topics, or None if it counts the events of other topics."""
    if not isinstance(position, LivePosition) or (window := position.window) is None:
        return Ahead(confirmed_of(position).g)
    if window.scope != scope_of(choice.topics, choice.pattern):
        return None
    return Ahead(position.confirmed.g, window.events, window.checksum)


def rest_after(ahead: Ahead, sources: Sequence[Source], source: Ints, offset: Ints, crc: Ints) -> Ahead:
    """Remove the first events, and keep `g`. If all events were the right ones, the checksum ends at 0."""
    terms = np.array([fold(0, topic_ref(each.topic_id), each.partition, 0, 0) for each in sources])
    prefix = fold_all(0, terms[source], offset, crc).item(-1)
    left = ahead.events - len(source)
    return Ahead(ahead.g, left, without_prefix(ahead.checksum, prefix, left))


def unstamped_part(
    ahead: Ahead,
    origin: Position,
    choice: TopicFilter,
    locator: StartLocator,
    answers: Sequence[Answer],
    through_batch: int | None = None,
) -> Ahead | None:
    """Return the same progress, with `g` after those of its events that have stamps by now.

    The checksum shows a difference only at the last event, so a result that still has events is not verified. Returns
    None if the stamps differ or are deleted, or if a loss notice lies among the events.

    Args:
        ahead: Progress with at least one event.
        origin: Any position of the domain.
        choice: The topics of those events, for which `locator` was created.
        locator: Reads the stamps.
        answers: The records of the grants topic.
        through_batch: A batch to wait for. Without it, the scan ends at the last batch whose responses are known.
    """
    rest = ahead
    log = locator.log
    answered_g = max((answer.g for answer in answers), default=0)

    try:
        marks, _ = locator.find(origin.at(ahead.g), answers)
        for whole in log.walk(marks, choice, partitions=locator.partitions, after=ahead.g, through_batch=through_batch):
            if through_batch is None and whole.control_g > answered_g:
                break
            if len(rows := whole.rows.part(0, min(len(whole.rows), rest.events))):
                rest = rest_after(rest, whole.sources, rows.source, rows.offset, rows.crc)
            rest = rest._replace(g=max(rest.g, whole.g) if rest.events else rows.g.item(-1))
            if not rest.events:
                break
    except EventsLost:
        return None
    finally:
        log.stop()

    has_loss = any(ahead.g < loss.g and (rest.events or loss.g <= rest.g) for loss in losses_in(answers, choice))
    return None if has_loss or (rest.checksum and not rest.events) else rest


def is_empty_until(
    position: Position, through: int, choice: TopicFilter, locator: StartLocator, answers: Sequence[Answer]
) -> bool:
    """Return whether the stamps show no event and no loss in the chosen topics after a position, up to g `through`."""
    if any(position.g < loss.g <= through for loss in losses_in(answers, choice)):
        return False
    try:
        marks, _ = locator.find(position, answers)
        for whole in locator.log.walk(marks, choice, partitions=locator.partitions, after=position.g):
            if len(whole.rows) and whole.rows.g.item(0) <= through:
                return False
            if whole.g >= through:
                return True
    except EventsLost:
        return False
    finally:
        locator.log.stop()
    return False
