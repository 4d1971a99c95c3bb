"""Tracks the event partitions that are corrupt or truncated, and the repairs that the grants topic records.

A damaged partition is suspended until delivery needs one of its stamped events. Until then it holds nothing up, and the
operator may still restore the records or accept their loss.
"""

import logging
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass

from totalorder.errors import BrokerUnavailable, EventsLost
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.control import Answer, Retired
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.stamps import Source

_LOG = logging.getLogger("totalorder.subscriber")
PAUSE_S = 10.0
"""After this long without a poll, a partition may have been truncated and repaired in the meantime."""


@dataclass
class Suspension:
    """A partition that is not fetched for now, and continues at `offset`."""

    offset: int
    truncation: EventsLost | None = None
    """The error of a truncation. Otherwise the batch at `offset` is corrupt."""
    needed_since: float = math.inf


class DamagedPartitions:
    """Decides when a suspension ends. A needed partition may wait `repair_wait_s` for the repair of a truncation."""

    def __init__(self, clock: Callable[[], float], repair_wait_s: float) -> None:
        self._clock = clock
        self._repair_wait_s = repair_wait_s
        self.suspended: dict[Source, Suspension] = {}
        self.accepted: list[Damage] = []
        """The ranges that the grants topic has recorded."""

    def tolerate(self, truncation: EventsLost) -> None:
        """Log the error of a truncation, or raise it if the application does not skip losses."""
        if not self._repair_wait_s:
            raise truncation
        _LOG.warning("%s", truncation)

    def released_by(self, answer: Answer) -> Iterator[Source]:
        """Note a response, and yield the suspended partitions that it allows to continue."""
        if isinstance(answer, Retired):
            yield from [source for source in self.suspended if source.topic_id == answer.topic_id]
        elif (damage := damage_in(answer)) is not None and damage not in self.accepted:
            self.accepted.append(damage)
            found = self.suspended.get(damage.source)
            if found is not None and (found.truncation is None or damage.cause == "truncated"):
                yield damage.source

    def may_retry(self, source: Source) -> bool:
        """Return whether to fetch a suspended partition that delivery needs. Raises EventsLost if no repair comes."""
        suspension = self.suspended[source]
        now = self._clock()
        if suspension.truncation is None:
            return True

        suspension.needed_since = min(suspension.needed_since, now)
        if now >= suspension.needed_since + self._repair_wait_s:
            raise suspension.truncation
        return False


class GrantsCatchUp:
    """Makes events wait for the grants after a long pause, because a repair may have voided their stamps."""

    def __init__(self, transport: Transport, grants: Partition, clock: Callable[[], float]) -> None:
        self._transport = transport
        self._grants = grants
        self._clock = clock
        self._due_at = math.inf
        self._end: int | None = None

    @property
    def is_due(self) -> bool:
        """Whether the grants may be out of date."""
        return self._end is not None or self._clock() >= self._due_at

    def must_wait(self) -> bool:
        """Return whether the next poll must leave out events."""
        if self._clock() >= self._due_at:  # Each pause needs a new end offset, even one during a catch-up.
            try:
                self._end = self._transport.end_offsets([self._grants], once=True)[self._grants]
            except BrokerUnavailable:  # Stamped events do not wait for an outage of the grants topic.
                self._end = None

        if self._end is not None and self._transport.position(self._grants) >= self._end:
            self._end = None
        return self._end is not None

    def polled(self) -> None:
        """Note that a poll has ended."""
        self._due_at = self._clock() + PAUSE_S
