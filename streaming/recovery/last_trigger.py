"""Reads the records of the newest trigger's cuts again, and writes the responses and stamps that it lacks."""

from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass

from totalorder.config import Settings
from totalorder.jobs.reading.chunk import Chunk
from totalorder.jobs.reading.ranges import Range, SliceEnd
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.completion import Completion
from totalorder.sequencer.state import State
from totalorder.sequencer.wire.control import skips_in
from totalorder.sequencer.wire.cuts import Cut
from totalorder.sequencer.wire.signing import Signatures
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.query.output import OutputWriter, Record, response_records
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.settings import SourceSettings


@dataclass(frozen=True, eq=False)
class CutReader:
    """Reads cuts as the job did. `_signatures` are the keys that it last ran with."""

    _settings: Settings
    _topics: TopicAdmin
    _signatures: Signatures | None
    _on_progress: Callable[[str], None]

    def batch(self, cut: Cut, time_ms: int, state: State) -> Batch | None:
        """Rereads the records of a cut, or returns None if it has none.

        Deleted topics are left out, as are the offsets that the cut's own control requests skip.
        """
        # Imported here because recovery reads no events when the last trigger is complete.
        from totalorder.jobs.reading import task

        self._on_progress(f"reading cut {cut.cut:,} again, because its trigger may be partly written")
        settings, control = self._settings, self._settings.own_topics.control
        present = self._topics.ids({source.topic for source in cut.sources})
        retired = {state.cold.kafka_topics[rank] for rank in state.cold.retired}
        ranges = [
            wanted
            for wanted in _ranges(cut)
            if present.get(wanted.topic) == wanted.topic_id and wanted.source.kafka_topic not in retired
        ]

        def read(ranges: Sequence[Range]) -> list[Chunk]:
            source = SourceSettings.of(settings, "")
            plan = source.plan(cut=cut.cut, topic_order=cut.topic_order, ranges=ranges, by_slice=cut.by_slice)
            return list(task.read(plan)) if ranges else []

        chunks = read([wanted for wanted in ranges if wanted.topic == control])
        # Former keys do not apply: the job read the events of a skip that it rejected. If they expired, reading fails.
        skipped = _skipped_offsets(chunks, self._signatures)
        events = [wanted for wanted in ranges if wanted.topic != control]
        chunks += read([wanted for wanted in events if wanted.end > skipped.get(wanted.source, 0)])
        if not chunks:
            return None
        return to_batch(chunks, time_ms=time_ms, control_topic=control, topic_by=settings.topic_by)


def _skipped_offsets(chunks: Sequence[Chunk], signatures: Signatures | None) -> dict[Source, int]:
    """Returns, for each event partition, the offset below which skip requests declare all events lost.

    A batch that skips offsets of a partition reads nothing else from that partition.
    """
    skipped: dict[Source, int] = {}
    for skip in skips_in((value for chunk in chunks for value in chunk.control.values()), signatures):
        source = Source(skip.topic, skip.topic_id, skip.partition)
        skipped[source] = max(skip.end, skipped.get(source, 0))
    return skipped


def write(settings: Settings, last: Completion) -> None:
    """Writes the missing records. Each log keeps its order, so a recovery that is killed here can run again."""
    topic = settings.own_topics.stamps
    with closing(OutputWriter(settings)) as output:
        output.write(response_records(settings.domain, last.answers))
        for partition, records in last.stamps.items():
            output.write(Record(topic, partition, record.value, record.headers) for record in records)


def _ranges(cut: Cut) -> list[Range]:
    """Returns the offset range that the cut covers in each partition."""
    slices: dict[Source, list[SliceEnd]] = {}
    begins: dict[Source, int] = {}
    for part in cut.parts:
        begins.setdefault(part.source, part.begin)
        slices.setdefault(part.source, []).append(SliceEnd(part.slice, part.end))
    return [
        Range(**source._asdict(), begin=begins[source], end=ends[-1].end, slices=tuple(ends))
        for source, ends in slices.items()
    ]
