"""The assigned partitions, their positions, and the blocks that are fetched but not yet returned. Does no I/O."""

import math
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field

from kafka.errors import KafkaError

from totalorder.kafka.block import END_AT, KEY_AT, Fetched, RecordBlock
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.kafka.transport import Partition

KEPT_BYTES = 20 << 20
"""While more is buffered, the partitions that were paused first give up their blocks and fetch them again later."""


@dataclass(slots=True, eq=False)
class Flow:
    """A partition from one `read` to the next."""

    at: NamedPartition
    partition: Partition
    fetched: int
    """The offset to fetch next."""
    blocks: list[RecordBlock] = field(default_factory=list)
    is_paused: bool = False
    epoch: int = -1
    """The leader epoch of the last fetched batch."""
    checked_epoch: int = -1
    """The epoch of the latest leader that is known to have that batch."""
    replica: int = -1
    """The follower that the leader has recommended for `client.rack`, until `replica_until`."""
    replica_until: float = -math.inf
    batch_bytes: int = 0
    """The likely size of the next batch. A fetch that asks for less may get nothing."""
    assigned_at: float = math.inf
    until: float = math.inf
    """No fetch begins at or after this offset."""
    stable_offset: int = -1
    """The partition's last stable offset in the latest response with records."""
    was_faulty: bool = False
    """Whether the latest response could not be decoded in full."""


class Buffers:
    """Every change takes constant time. `id_of` gives the id by which a topic is read, or ""."""

    def __init__(self, id_of: Callable[[str], str]) -> None:
        self._id_of = id_of
        self.next: dict[NamedPartition, int] = {}
        """For each partition being read, the offset after the last returned record, past any trailing gap."""
        self.ids: dict[str, str] = {}
        """Kafka's id of each topic that is read by name only."""
        self.flows: dict[NamedPartition, Flow] = {}
        self.ready = OrderedDict[Flow, None]()
        """The unpaused partitions with blocks, in the order in which they are served."""
        self._paused: dict[Flow, None] = {}
        """The paused partitions with blocks, the longest-waiting first."""
        self.failures: dict[Flow, KafkaError] = {}
        """The error that follows a partition's blocks."""
        self.changed: dict[NamedPartition, None] = {}
        """The partitions whose next fetch may have to change."""
        self.holes_below: dict[Partition, int] = {}
        """The offset after each partition's last fetch in which Kafka had removed records."""
        self.has_joined = False
        """Set when a partition is assigned or resumed."""
        self._kept_bytes = 0

    def read(self, at: NamedPartition, offset: int) -> None:
        """See AssignedConsumer."""
        self.stop(at)
        self.changed[at], self.next[at], self.has_joined = None, offset, True
        self.flows[at] = Flow(at, Partition(*at, self._id_of(at.topic)), offset)

    def stop(self, at: NamedPartition) -> None:
        """See AssignedConsumer."""
        if (flow := self.flows.get(at)) is not None:
            self.rewind(flow)
            del self.flows[at], self.next[at]

    def pause(self, at: NamedPartition) -> None:
        """See AssignedConsumer."""
        flow = self.flows[at]
        flow.is_paused, self.changed[at] = True, None
        self.ready.pop(flow, None)
        if flow.blocks:
            self._paused[flow] = None
        while self._paused and self._kept_bytes > KEPT_BYTES:
            self.rewind(next(iter(self._paused)))

    def resume(self, at: NamedPartition) -> None:
        """See AssignedConsumer."""
        if (flow := self.flows.get(at)) is not None and flow.is_paused:
            flow.is_paused, self.changed[at], self.has_joined = False, None, True
            if flow.blocks:
                del self._paused[flow]
                self.ready[flow] = None

    def is_paused(self, at: NamedPartition) -> bool:
        """See AssignedConsumer."""
        return self.flows[at].is_paused

    def position(self, at: NamedPartition) -> int:
        """See AssignedConsumer."""
        return self.next[at]

    def positions_to_check(self) -> dict[NamedPartition, int]:
        """See AssignedConsumer."""
        return {at: flow.fetched for at, flow in self.flows.items() if not flow.blocks}

    def is_wanted(self, flow: Flow) -> bool:
        """Returns whether to fetch a partition. The next fetch runs while the last one's block is consumed."""
        return not flow.is_paused and len(flow.blocks) < 2 and flow.fetched < flow.until and flow not in self.failures

    def accepts(self, flow: Flow) -> bool:
        """Returns whether to decode a partition's response."""
        return flow not in self.failures and not (flow.is_paused and self._kept_bytes > KEPT_BYTES)

    def keep(self, flow: Flow, block: RecordBlock | None, next_offset: int) -> None:
        """Adds the result of a fetch."""
        flow.fetched, self.changed[flow.at] = next_offset, None
        if block is not None:
            flow.blocks.append(block)
            self._kept_bytes += len(block.data)
            (self._paused if flow.is_paused else self.ready)[flow] = None
        elif not flow.blocks:
            self.next[flow.at] = next_offset

    def fail(self, flow: Flow, error: KafkaError) -> None:
        """Stops fetching a partition."""
        self.failures[flow], self.changed[flow.at] = error, None

    def failed(self) -> list[Flow]:
        """Returns the unpaused partitions that have nothing left but their error."""
        return [flow for flow in self.failures if not flow.blocks and not flow.is_paused]

    def has_result(self) -> bool:
        """Returns whether a poll has records to return or an error to raise."""
        return bool(self.ready or (self.failures and self.failed()))

    def rewind(self, flow: Flow) -> None:
        """Discards a partition's blocks and error, so that it is fetched again from its position."""
        self._kept_bytes -= sum(len(block.data) for block in flow.blocks)
        self.ready.pop(flow, None)
        self._paused.pop(flow, None)
        self.failures.pop(flow, None)
        flow.blocks, flow.fetched, self.changed[flow.at] = [], self.next[flow.at], None

    def take_below(self, flow: Flow, end: int) -> list[RecordBlock]:
        """Returns an unpaused partition's records before an offset."""
        found = []
        while flow.blocks and (count := (block := flow.blocks[0]).count_below(end)):
            found.append(block[:count])
            if count < len(block):
                flow.blocks[0] = block[count:]
            else:
                self._kept_bytes -= len(flow.blocks.pop(0).data)
        if not flow.blocks:
            self.ready.pop(flow, None)
        self.next[flow.at] = flow.blocks[0].first_offset if flow.blocks else flow.fetched
        self.changed[flow.at] = None
        return found

    def take(self, each: int, total: int, total_bytes: int) -> Fetched:
        """Serves the partitions in turn, with up to `each` records. One record may exceed `total_bytes`."""
        found = []
        for _ in range(len(self.ready)):
            flow, _ = self.ready.popitem(last=False)
            block = flow.blocks[0]
            count = min(each, total, length := block.count)
            if len(block.data) > total_bytes:
                limit = block.table.item(0, KEY_AT) + total_bytes
                count = max(1, int(block.table[:count, END_AT].searchsorted(limit, "right")))
            if count < length:
                block, flow.blocks[0] = block[:count], block[count:]
            else:
                self._kept_bytes -= len(flow.blocks.pop(0).data)
                if flow.blocks:
                    self.changed[flow.at] = None
            if flow.blocks:
                self.ready[flow] = None
            self.next[flow.at] = block.end_offset if flow.blocks else flow.fetched
            found.append((flow.partition, block.detached()))
            total, total_bytes = total - count, total_bytes - block.size
            if total <= 0 or total_bytes <= 0:
                break
        return found
