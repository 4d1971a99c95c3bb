"""Checks that a process still holds its id before it delivers an event or sends a request."""

from collections.abc import Callable, Iterator, Mapping

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.compacted import read_compacted_to_end
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.subscriber.options import Options

_WAIT_S = 0.2
_CHECK_S = 2.0
"""The time limit of one check. The next check continues to the same end offset, because a busy topic grows forever.

With a slow connection, a check that fetched a new end offset each time might never finish.
"""
_SLEPT_S = 300.0
"""Much less than the time for which grants stay uncompacted. A process that reads more often sees every grant."""


class OwnershipCheck:
    """Detects a takeover of the id by another process.

    `pump` processes new records and raises Fenced if they show a takeover. `given` counts those records per partition.
    """

    def __init__(
        self, transport: Transport, options: Options, pump: Callable[[float], object], given: Mapping[Partition, int]
    ) -> None:
        self._transport = transport
        self._pump = pump
        self._given = given
        self._grants = Partition(DomainTopics(domain=options.domain).grants, 0)
        self._clock = options.clock
        self._wall_clock = options.wall_clock
        self._awake = self._clock(), self._wall_clock()
        self.slept = False
        """Whether the process was inactive for so long that it may have missed a takeover."""
        self._reads_positions = False
        """Whether the positions topic is being read to detect such a takeover."""
        self._unfinished: dict[Partition, tuple[int, Iterator[None]]] = {}
        """Unfinished reads, each with the reservation that was current when it started."""

    def note(self) -> None:
        """Record activity. A long gap between calls means that the process, host or application was suspended."""
        now = self._clock(), self._wall_clock()
        if max(now[0] - self._awake[0], now[1] - self._awake[1]) > _SLEPT_S:
            self.slept = True
            self._unfinished.clear()
        self._awake = now

    def check(self, saved: Partition, reserved_g: int) -> int | None:
        """Read grants to an end offset fetched after a reservation was written. Raises Fenced on a takeover.

        Returns the confirmed reservation: `reserved_g`, or the earlier one of an unfinished check. Returns None if
        Kafka is unreachable or more remains to be read.

        After a long suspension, compaction may have removed the other process's grant, so this also reads its positions
        from the partition `saved`. That may take several calls.
        """
        deadline = self._clock() + _CHECK_S
        self.note()

        try:
            confirmed = self._reached(self._grants, reserved_g, deadline)
            if confirmed is None:
                return None
            self.note()
            if self.slept:
                if not self._reads_positions:
                    self._transport.read(saved, self._transport.beginning_offsets([saved])[saved])
                    self._reads_positions = True
                if self._reached(saved, reserved_g, deadline) is None:
                    return None
                self._transport.stop(saved)
                self.slept = self._reads_positions = False
        except BrokerUnavailable:
            return None
        return confirmed

    def _reached(self, partition: Partition, reserved_g: int, deadline: float) -> int | None:
        """Read a partition to its end. Returns the reservation from when the read started, or None on timeout."""
        unfinished = self._unfinished.pop(partition, None)
        confirmed, reading = unfinished or (
            reserved_g,
            read_compacted_to_end(self._transport, partition, lambda: self._given[partition], once=True),
        )
        for _ in reading:
            if self._clock() >= deadline:
                self._unfinished[partition] = confirmed, reading
                return None
            self._pump(_WAIT_S)
        return confirmed
