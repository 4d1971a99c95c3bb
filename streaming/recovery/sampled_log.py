"""Reads the newest state of the slice log."""

from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.kafka.log.reader import LogReader
from totalorder.sequencer.wire.slices.log import SliceLog, find_key
from totalorder.sequencer.wire.slices.records import decode_record
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.source.sampling.log_marks import LogMarks, unrepaired
from totalorder.streaming.source.sampling.policy import Mark


@dataclass(frozen=True, kw_only=True)
class SampledLog:
    """The slice log from its newest key record on.

    Attributes:
        ends: The highest end offset of each partition.
        job_ms: The time of the job's last record, or 0.
    """

    ends: dict[Source, int]
    job_ms: int
    logged: LogMarks

    def marks(self, record: DomainRecord) -> dict[Source, Mark]:
        """Returns the marks that Kafka must confirm for this checkpoint."""
        return unrepaired(self.logged.marks(record.incarnation), record.damaged)


def read_sampled(settings: Settings) -> SampledLog:
    """Reads the slice log, whose topic must exist. Raises BrokerUnavailable."""
    with LogReader.of(settings) as reader:
        ((at, (first, end)),) = reader.held({settings.own_topics.slices: 1}).items()

        def read(begin: int, stop: int) -> list[tuple[int, bytes | None]]:
            return [(record.offset, record.value) for record in reader.records({at: (begin, stop)}, trimmed=True)]

        key = find_key(read, first, end)
        log, job_ms = SliceLog(), 0
        logged = LogMarks(log)
        for record in reader.records({at: (key.at if key else end, end)}):
            piece = logged.add(record.offset, record.value)
            valid = decode_record(record.value) if log.key_offset == record.offset else piece
            if valid is not None and not valid.is_standby:
                job_ms = record.timestamp_ms

    ends = dict(zip(log.layout.sources if log.layout else (), log.ends.tolist(), strict=True))
    return SampledLog(ends=ends, job_ms=job_ms, logged=logged)
