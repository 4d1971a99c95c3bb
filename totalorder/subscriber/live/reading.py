"""Live delivery for a Reader, and the slice times that a merge of several sites needs."""

from contextlib import suppress
from itertools import takewhile

from totalorder.errors import EventsLost
from totalorder.kafka.transport import Partition, Transport, headers_of
from totalorder.sequencer.wire.chain import is_of_earlier_trigger
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.sequencer.wire.stamps_codec import StampsAssembler
from totalorder.subscriber.live.ledger import record_of
from totalorder.subscriber.live.output.gate import Gate
from totalorder.subscriber.live.session import LiveSession
from totalorder.subscriber.live_position import LivePosition, scope_of
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.reader_session import ReaderSession

_LAST_RECORDS = 16


class LiveReading(LiveSession[ReaderSession]):
    """A Reader's live delivery."""

    def __init__(self, stamped: ReaderSession, transport: Transport, options: Options) -> None:
        super().__init__(stamped, transport, options)
        self._transport = transport
        self._choice = stamped.choice

    def started(self) -> None:
        """Prepare live delivery once the start position is known. Raises Error if the domain has no slice log."""
        self._live_feed.check()
        self.gate.from_g = self.stamped.delivered_g
        self._deliverer.positions.scope = scope_of(self._choice.topics, self._choice.pattern)
        self._deliverer.positions.start_at(
            self.gate.from_g, start if isinstance(start := self._options.start, LivePosition) else None
        )
        stamps = Partition(DomainTopics(domain=self._options.domain).stamps, 0)
        if not (end := self._transport.end_offsets([stamps])[stamps]):
            if not self.gate.from_g:
                self._live_feed.open({}, None)
                self._select()
        elif self.gate.from_g:
            self._take_last_batches(stamps, end)

    def _take_last_batches(self, stamps: Partition, end: int) -> None:
        """Note the batch after which the session starts, because an idle domain or a stopped job writes no other."""
        from_g = self.gate.from_g
        batches = self._last_batches(stamps, end)
        for number in range(1, self.stamped.machine.stamps_partitions):
            if not batches or batches[-1].g >= from_g:
                break
            other = stamps._replace(number=number)  # the job may have stopped in the middle of that batch
            batches = self._last_batches(other, self._transport.end_offsets([other])[other])
        if all(batch.g != from_g for batch in batches):
            return

        # The session reads a later batch itself, unless the job has left it incomplete.
        if batches[-1].g == from_g or self.stamped.done.events or self._tails.is_job_down():
            for batch in takewhile(lambda batch: batch.g <= from_g, batches):
                self.take_stamps(batch)

    def _last_batches(self, stamps: Partition, end: int) -> list[StampedBatch]:
        """Return a partition's last batches in order. They include all of its newest trigger."""
        begin, size = self._transport.beginning_offsets([stamps])[stamps], _LAST_RECORDS
        with suppress(EventsLost):
            while True:
                batches = self._batches_in(stamps, max(end - size, begin), end)
                newest = max(batches, key=lambda batch: batch.batch, default=None)
                if end - size <= begin or (newest is not None and is_of_earlier_trigger(batches[0], newest)):
                    return sorted({batch.batch: batch for batch in batches}.values(), key=lambda batch: batch.batch)
                size *= 4
        return []

    def _batches_in(self, stamps: Partition, first: int, end: int) -> list[StampedBatch]:
        assembler = StampsAssembler(domain=self._options.domain, partition=stamps.number, needs=lambda _: False)
        records = self._live_feed.read_range(stamps, first, end)
        batches = (assembler.add(record.value, headers_of(record), offset=record.offset) for record in records)
        return [batch for batch in batches if batch is not None]

    def _new_gate(self, stamped: ReaderSession) -> Gate:  # noqa: ARG002
        return Gate(self.machine, self._live_feed, self.ledger, has_end=self._options.until is not None)

    def _select(self) -> None:
        if self.machine.queue.landmarks_g >= self.gate.from_g:
            self.machine.select(self._choice.selects)


class TimedReading(LiveReading):
    """Also finds the slice time of each event, so it reads the log from wherever the Reader starts."""

    reach = None
    gives_positions = False  # a federation has its own
    is_watched = True  # the other sites' events wait for this one's slices
    _search_end: int | None = None
    """An end offset of the log from after the next event was stamped, so its slice lies before it."""
    _is_rewound = False

    def next_time(self) -> int | None:
        """Return the slice time of the next item, 0 if it has none, or None if more of the log must be read first."""
        if not self.stamped.ready:
            return self.machine.queue.slices[0].time_ms if self.available else None
        if (at := record_of(self.stamped.ready.front)) is None:
            return 0

        time_ms = self.machine.time_of(*at) if self._live_feed.is_open else None
        is_exhausted = self._search_end is not None and self.machine.queue.log.next_offset >= self._search_end
        if time_ms is None and not is_exhausted:
            return None

        self._search_end = None
        if not time_ms and not self._live_feed.is_from_start and not self._is_rewound:
            self._live_feed.restart()  # the event precedes the key record at which reading began
            self._is_rewound = True
            return None
        self._is_rewound = False
        return time_ms or 0

    def pump(self, timeout_s: float) -> int:
        """See LiveSession. While a stamped event waits for its slice, only the log is read."""
        if not self.stamped.ready or (at := record_of(self.stamped.ready.front)) is None:
            return super().pump(timeout_s)
        if not self._live_feed.is_open:
            self._search_end = None
            self._live_feed.open({at.source: at.offset + 1}, None)
            return 0 if self._live_feed.is_open else self.stamped.pump(timeout_s)
        received = self._live_feed.pump(0.0, is_searching=True)
        if not received and self._live_feed.is_open:
            self._search_end = self._live_feed.end_of_log() if self._search_end is None else self._search_end
            received = self._live_feed.pump(timeout_s, is_searching=True)
        return received

    def _open(self) -> None:
        if not self.stamped.ready:
            super()._open()
