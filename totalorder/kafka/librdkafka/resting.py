"""`LentLog`: reads the slice log for the librdkafka transport while its reader is quiet (docs/adr/0074).

librdkafka has one fetch in flight to each broker, and a partition that it resumes has to wait for that. The built-in
client therefore takes over the log before the first rest. It gives the log back if no rest follows for a while, because
waiting for two clients at once means polling both.
"""

import math
from collections.abc import Callable
from contextlib import suppress

from totalorder.errors import Error
from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.transport import Partition, Record

_AWAKE_S = 0.5
"""The log is given back after this long without a rest."""
_AGAIN_S = 10.0
"""After that, or after a failed attempt, it stays with librdkafka for this long."""


class LentLog:
    """`connect` returns the built-in transport. Times are monotonic seconds."""

    def __init__(self, connect: Callable[[], BuiltinLiveTransport]) -> None:
        self._connect = connect
        self._transport: BuiltinLiveTransport | None = None
        self.partition: Partition | None = None
        """The log, while the built-in transport reads it."""
        self.position = 0
        """The offset after the last record that `merge` has returned."""
        self.is_resting = False
        self.is_returning = False
        """Whether librdkafka reads the log too. The loan ends when it has caught up."""
        self._fetched: list[Record] = []
        self._awake_at = self._lend_at = -math.inf

    def lend(self, log: Partition, position: int, now: float) -> bool:
        """Starts to read the log, unless it was given back recently or Kafka is unreachable. Returns whether it did."""
        if now < self._lend_at:
            return False
        self._lend_at = now + _AGAIN_S
        with suppress(Error):  # librdkafka's transport reports outages
            self._transport = self._transport or self._connect()
            self._transport.read(log, position)
            self.partition, self.position, self._awake_at = log, position, now
        return self.partition is not None

    def try_rest(self) -> bool:
        """See RestingTransport."""
        assert self._transport is not None
        assert self.partition is not None
        self.is_resting = not self.is_returning and not self._fetched and self._transport.try_rest(self.partition)
        return self.is_resting

    def wake(self, now: float) -> None:
        """Ends a rest, if there is one."""
        if self.is_resting and self._transport is not None and self.partition is not None:
            self._transport.resume(self.partition)
            self.is_resting, self._awake_at = False, now

    def start_returning(self, now: float) -> bool:
        """Returns whether librdkafka should read the log from `position` now. It does so once for each loan."""
        if self.is_returning or now < self._awake_at + _AWAKE_S:
            return False
        self.is_returning, self._lend_at = True, now + _AGAIN_S
        return True

    def fetch(self, timeout_s: float) -> None:
        """Polls the log. The records are kept for `merge`, because polling librdkafka in between may raise."""
        assert self._transport is not None
        if not self._fetched:
            self._fetched = self._transport.poll(timeout_s)

    def merge(self, found: list[Record]) -> list[Record]:
        """Adds the fetched records to librdkafka's, so that each record of the log is returned once and in order."""
        assert self.partition is not None
        topic = self.partition.topic
        theirs = [record for record in found if record.topic == topic]
        merged = [record for record in found if record.topic != topic]
        for record in (*self._fetched, *theirs):
            if record.offset >= self.position:
                merged.append(record)
                self.position = record.offset + 1

        self._fetched = []
        if theirs and theirs[-1].offset + 1 == self.position:
            self.end()
        return merged

    def vanished(self) -> list[Partition]:
        """See Transport."""
        return [] if self._transport is None else self._transport.vanished()

    def end(self) -> None:
        """Stops reading the log."""
        if self._transport is not None and self.partition is not None:
            self._transport.stop(self.partition)
        self.partition, self._fetched = None, []
        self.is_resting = self.is_returning = False

    def close(self) -> None:
        """Closes the connections."""
        if self._transport is not None:
            self._transport.close()
