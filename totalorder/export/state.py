"""`TopicState`: what an export saves about its ordered topic. docs/reference/formats.md explains the fields."""

from pydantic import BaseModel, ConfigDict

from totalorder.sequencer.wire.slices.records import topic_ref
from totalorder.subscriber.api.ordered_records import GAP, REPEAT
from totalorder.subscriber.event import Event, Lost
from totalorder.subscriber.live_position import RecordRef


class TopicState(BaseModel):
    """The fields with defaults are absent from the states of earlier releases."""

    model_config = ConfigDict(strict=True)

    id: str
    topic_id: str
    partition_by: str
    where: str | None
    sequence: int
    first_offsets: list[int]
    checked: list[int]
    since: int
    origin: str | None
    lasts: list[int] = []
    scope: int | None = None
    scope_g: int = 0
    since_change: bool = False
    retention: list[int] = []
    ahead: dict[str, int] = {}
    partial: bool = False
    next_start: str | None = None

    def note_start(self, kind: str) -> None:
        """Notes that the next event does not follow the last record. `kind` is the value of its START header."""
        self.partial = True
        if self.next_start is None or (self.next_start, kind) == (GAP, REPEAT):
            self.next_start = kind

    def note_change(self, position: str | None) -> None:
        """Notes that other events are selected after this position, from the next record on. `verify` starts there."""
        self.since, self.origin, self.since_change = self.sequence, position, True

    def note_ahead(self, record: RecordRef) -> None:
        """Notes that a source partition is exported through this record, although the position will precede it."""
        key = f"{record.topic:x}.{record.partition}"
        self.ahead[key] = max(self.ahead.get(key, 0), record.offset)

    def is_repeat(self, item: Event | Lost) -> bool:
        """Returns whether `note_ahead` covers an event, or all events of a loss."""
        offset = item.last_offset if isinstance(item, Lost) else item.offset
        return offset <= self.ahead.get(f"{topic_ref(item.topic_id):x}.{item.partition}", -1)
