"""`LogTails`: reads the ends of the control topic and the slice log, to learn what the job has yet to do."""

from collections.abc import Sequence
from contextlib import suppress

from totalorder.errors import Error, EventsLost, WireError
from totalorder.kafka.compacted import unread_yet
from totalorder.kafka.scan import read_range
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.slices.records import SampleRecord, decode_record
from totalorder.subscriber.options import Options

JOB_WAIT_S = 2.0
"""How long a start waits for a job that may be running, before it continues without the job."""
LAST_RECORDS = 3


def is_from_standby(values: Sequence[bytes | None]) -> bool:
    """Return whether a standby wrote the last sample among records of the slice log."""
    for value in reversed(values):
        with suppress(WireError):
            if isinstance(sample := decode_record(value), SampleRecord):
                return sample.is_standby
    return False


class LogTails:
    """Uses the transport of live delivery, before that reads anything."""

    def __init__(self, transport: Transport, options: Options) -> None:
        self._transport = transport
        self._options = options
        self._names = DomainTopics(domain=options.domain)

    def requests(self, begin: int) -> list[Record] | None:
        """Return the control records that Kafka has from this offset on, or None if they cannot be read."""
        return self._read(Partition(self._names.control, 0), begin)

    def is_job_down(self) -> bool:
        """Return whether a standby has written the last offset sample. It does that only while the job does not."""
        if not self._transport.partitions(self._names.slices):
            return False
        records = self._read(Partition(self._names.slices, 0), -LAST_RECORDS) or ()
        return is_from_standby([record.value for record in records])

    def end_of(self, topic: str) -> int:
        """Return the end offset of either topic. It may be called at any time."""
        at = Partition(topic, 0)
        return self._transport.end_offsets([at])[at]

    def _read(self, at: Partition, begin: int) -> list[Record] | None:
        """Read to the end. A negative `begin` counts from there."""
        from totalorder.kafka.errors import is_denied  # importing the library must not import a client

        clock = self._options.clock
        timeout_s = self._options.outage_timeout_s
        deadline = clock() + timeout_s

        def polled(records: list[Record]) -> None:
            if not records and clock() >= deadline:
                raise unread_yet(at.topic, timeout_s, "outage_timeout_s")

        try:
            first = self._transport.beginning_offsets([at])[at]
            end = self._transport.end_offsets([at])[at]
            return read_range(self._transport, at, max(first, end + begin if begin < 0 else begin), end, polled)
        except Error as error:
            if isinstance(error, EventsLost) or is_denied(error):
                return None
            raise
