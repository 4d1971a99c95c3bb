"""Decides when `stop(drain=True)` has delivered everything that was already stamped."""

from collections.abc import Callable

from totalorder.kafka.transport import Partition, Transport
from totalorder.subscriber.fetch.fetcher import DomainFetcher


class DrainTracker:
    """Tracks delivery of all events stamped before the first call to `is_over`, which may raise BrokerUnavailable.

    An event is written before its stamp. So the machine has all it needs once stamps and grants are read to their end
    offsets, and event partitions to the end offsets fetched after that. An event that still waits needs stamps that
    were never written, as when a job died in the middle of a batch. Draining does not wait for such an event, nor for a
    partition that the machine has paused because too many of its events wait.

    If events are delivered in g order, draining also ends as soon as the next event is after everything that was
    stamped. A slow application may have many newer events ready by then.
    """

    def __init__(
        self, transport: Transport, fetcher: DomainFetcher, grants: Partition, known_g: Callable[[], int]
    ) -> None:
        """`known_g` returns the greatest g that any stamps partition has reached."""
        self._transport = transport
        self._fetcher = fetcher
        self._grants = grants
        self._known_g = known_g
        self._ends: dict[Partition, int] = {}
        self._event_ends: dict[Partition, int] | None = None
        self._last: int | None = None
        """The delivery number at which draining ends."""
        self._last_g: int | None = None
        """Events after this g were not stamped when draining started."""

    def is_over(self, *, last_delivered: int, ready: int, next_g: int | None) -> bool:
        """Return whether draining is complete.

        `last_delivered` is the last delivery number and `ready` the number of ready events. `next_g` is the g of
        the first of them, or None if there is none or delivery does not follow g.
        """
        if self._last is None and self._is_all_read():
            self._last = last_delivered + ready
        if self._last_g is not None and next_g is not None and next_g > self._last_g:
            return True
        return self._last is not None and last_delivered >= self._last

    def _is_all_read(self) -> bool:
        if self._fetcher.has_gap:
            return False
        if self._event_ends is None:
            read = {self._grants, *self._fetcher.stamps}
            self._ends |= self._ends_of(sorted(read - self._ends.keys()))  # a split or topic change adds partitions
            if any(at in read and self._transport.position(at) < end for at, end in self._ends.items()):
                return False
            self._last_g = self._known_g()
            self._event_ends = self._ends_of([Partition.of(source) for source in self._fetcher.event_partitions])
            self._fetcher.need({at.source: end for at, end in self._event_ends.items()})
        is_paused = self._fetcher.event_partitions
        return all(
            is_paused.get(at.source, True) or self._fetcher.position(at) >= end for at, end in self._event_ends.items()
        )

    def _ends_of(self, partitions: list[Partition]) -> dict[Partition, int]:
        return self._transport.end_offsets(partitions, once=True) if partitions else {}
