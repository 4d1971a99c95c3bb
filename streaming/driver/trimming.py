"""Deletes the start of the control topic, as far as a snapshot covers it.

A recovery needs two things from that topic: the requests after its snapshot, and the owner of the newest incarnation.
The job requests each snapshot by repeating its claim, so the topic is cut just before such a repetition. The first
remaining record then names the owner, and `claims` accepts it in place of the deleted claims.
"""

import contextlib
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.errors import SettingsError, StateError
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log.reader import LogReader
from totalorder.sequencer.wire.control import claim_in
from totalorder.streaming.driver import claims, log_reader


@dataclass(frozen=True, kw_only=True)
class Trim:
    """The control topic's first offset before and after trimming, and its end offset."""

    before: int
    after: int
    end: int


def trim_control(settings: Settings, *, before_ms: int, check: bool = False) -> Trim:
    """Deletes the control records that a snapshot covers and that are older than a time. The job may be running.

    Args:
        settings: The domain and the connection to Kafka.
        before_ms: Records from this time on are kept.
        check: If true, return the result but delete nothing.

    Raises:
        SettingsError: The domain does not exist.
        StateError: The current incarnation has no complete snapshot.
    """
    names = settings.own_topics
    with contextlib.closing(TopicAdmin(settings)) as topics:
        if len(topics.ids([names.control, names.state])) < 2:
            raise SettingsError(
                f"Unknown domain: Kafka does not have the topics of {settings.domain!r}",
                remedy="Check --domain and --bootstrap-servers",
            )
        covered = _covered(settings)
        trim = _last_repetition(settings, covered, before_ms)
        if not check and trim.after > trim.before:
            topics.trim(names.control, trim.after)
    return trim


def _covered(settings: Settings) -> int:
    """Returns the offset from which a recovery may read requests."""
    incarnation = max(claims.known(settings), default=0)
    marks = [mark for mark in log_reader.marks(settings) if mark.incarnation == incarnation]
    if not marks:
        raise StateError(
            f"Cannot trim: {settings.own_topics.state} has no snapshot of incarnation {incarnation}",
            remedy="Run the sequencer until it has written one, which takes a minute after its first batch",
        )
    log_reader.snapshot(settings, marks[0])  # This raises an error if the snapshot is incomplete.
    control = settings.own_topics.control
    return min(offset for mark in marks for source, offset in mark.ends.items() if source.topic == control)


def _last_repetition(settings: Settings, covered: int, before_ms: int) -> Trim:
    winners = claims.known(settings)
    with LogReader.of(settings) as reader:
        ((control, (begin, end)),) = reader.held({settings.own_topics.control: 1}).items()
        after, newest = begin, 0
        for record in reader.records({control: (begin, covered)}):
            if record.timestamp_ms >= before_ms:
                break
            claim = claim_in(record.value)
            # A replaced job may repeat its claim after its successor's, which must not be deleted in its favour.
            winner = winners.get(claim.incarnation) if claim and claim.incarnation >= newest else None
            if claim and winner and claim.owner == winner.owner and record.offset >= winner.offset:
                after, newest = record.offset, claim.incarnation
    return Trim(before=begin, after=after, end=end)
