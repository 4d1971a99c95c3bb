"""`Selection`: which events and requests concern a live reader, and which partitions it reads for them."""

from collections.abc import Callable, Collection
from contextlib import suppress

from totalorder.kafka.block import RecordBlock
from totalorder.sequencer.wire.control import BadRequest, Renew, Retire, Skip, Subscribe, claim_in, parse_request
from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.live.ordering.buffers import Buffers
from totalorder.subscriber.live.ordering.checkpoints import CONTROL
from totalorder.subscriber.live.ordering.queue import SliceQueue
from totalorder.subscriber.live.ordering.runs import Blocks, Run, unordered_run


class Selection:
    """See LiveMachine for `subscriber_id` and `reads`.

    Attributes:
        selects: Whether a pub/sub topic is selected. It is None until the topics are known.
        reads_control: False if the control topic cannot be read. Every control record is then a barrier.
        reads_events: False to read no event partitions. Every slice with events then waits for its stamps.
        is_applied: Whether the partitions being read reflect these and the layout.
        predicted: The generation with which this process started before its grant. Requests up to it change nothing.
        requests: The id's `subscribe` requests with their offsets, until the session removes them.
    """

    def __init__(self, queue: SliceQueue, subscriber_id: str | None, reads: Callable[[str], bool]) -> None:
        self._queue = queue
        self._id = subscriber_id
        self._reads_topic = reads
        self.selects: Callable[[str], bool] | None = None
        self.reads_control = self.reads_events = True
        self.is_applied = False
        self.predicted = 0
        self.requests: list[tuple[int, Subscribe]] = []

    def is_barrier(self, value: bytes | None) -> bool:
        """Return whether a control record may change which events this reader receives after it."""
        if claim_in(value) is not None:
            return False
        try:
            request = parse_request(value or b"")
        except BadRequest:
            return True  # the job may be of a later release that understands it
        if isinstance(request, Retire):
            return self._is_own_retirement(request)
        if isinstance(request, Skip):
            return True
        return request.id == self._id and not isinstance(request, Renew) and request.generation > self.predicted

    def _is_own_retirement(self, request: Retire) -> bool:
        """Another topic's retirement changes neither the reader's events nor their order."""
        assert self.selects is not None
        if self._topic_by != "topic" or self.selects(request.topic):
            return True
        self._queue.retiring.add(request.topic_id)
        return False

    def note_requests(self, records: RecordBlock) -> None:
        """Add to `requests` from fetched control records, which delivery may reach much later."""
        for offset, value in zip(records.offsets.tolist(), records.values(), strict=True):
            with suppress(BadRequest):
                request = parse_request(value or b"")
                if isinstance(request, Subscribe) and request.id == self._id:
                    self.requests.append((offset, request))

    def events_of(self, records: Blocks) -> Run:
        """Return the selected events among some records, without ordering them."""
        assert self.selects is not None
        return unordered_run(records, self._topic_by, self.selects, self._queue.services)

    def apply(self, buffers: Buffers, retired: Collection[KafkaTopic]) -> None:
        """Mark the partitions that can hold a barrier or a selected event as the reader's own, and read them."""
        partitions = self._queue.partitions
        logged = map(partitions.sources.__getitem__, (partitions.first >= 0).nonzero()[0].tolist())
        is_own = partitions.column_of({at: 1 for at in logged if self._concerns(at) and at.kafka_topic not in retired})
        if (is_own != partitions.is_own).any():
            partitions.is_own[:] = is_own
            for queued in self._queue.slices:
                queued.forget_own()
        self.is_applied = True
        buffers.read_only((at, end) for at, end in self._queue.passed.items() if self._is_read(at))

    @property
    def _topic_by(self) -> str:
        assert self._queue.log.layout is not None
        return self._queue.log.layout.topic_by

    def _is_read(self, source: Source) -> bool:
        return self.reads_control if source == CONTROL else self.reads_events

    def _concerns(self, source: Source) -> bool:
        if source == CONTROL:
            return True
        assert self.selects is not None
        return (self._topic_by != "topic" or self.selects(source.topic)) and self._reads_topic(source.topic)
