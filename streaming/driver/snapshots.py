"""The driver's role in snapshots: it requests them periodically, marks them complete and deletes older ones.

The driver requests a snapshot by writing the checkpoint's claim to the control topic again. In the batch that reads
the claim, the query writes its resulting state along with the stamps. Once Spark has committed that batch, the whole
snapshot is in Kafka. The driver then writes a mark, which adds the information that only the driver has, and deletes
the earlier records of `<domain>.state`. If the job is killed before that, the previous snapshot remains usable.
"""

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, Error, StateError
from totalorder.jobs.storage.files import FileStore
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.log import writer
from totalorder.kafka.log.reader import LogReader
from totalorder.sequencer.snapshot import SnapshotMark, encode_mark
from totalorder.streaming.checkpoint.directory import newest_batch, offsets_at, planned_end
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.checkpoint.runs import OwnRun
from totalorder.streaming.driver import claims
from totalorder.streaming.query.progress import BatchProgress

FIRST_S, EVERY_S = 60.0, 600.0
"""Seconds until the first snapshot, and between later ones. No snapshot is taken if there was no new batch."""
_PROBE = (("kind", b"probe"), ("version", b"1"))
_RETRY_S = 2.0
"""Seconds to wait before retrying when Kafka is unreachable."""


@dataclass(frozen=True, kw_only=True)
class _Request:
    """A pending request: its offset on the control topic, and the end offsets of state and stamps just before it."""

    at: int
    state_end: int
    stamps_ends: tuple[int, ...]


class Snapshots:
    """Schedules the snapshots of one run of the job.

    Pass each finished batch to `note`, and call `advance` whenever `is_due` is true. `keys` are the fingerprints of
    the job's control keys. A failed snapshot is logged and does not stop the job.
    """

    def __init__(
        self, settings: Settings, log: Any, *, keys: tuple[str, ...] = (), now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._settings, self._log, self._keys, self._now_s = settings, log, keys, now_s
        self._next_s = now_s() + FIRST_S
        self._request: _Request | None = None
        self._snapshot_batch: BatchProgress | None = None
        self._newest = self._marked = 0

    def note(self, batch: BatchProgress) -> None:
        """Records a finished batch."""
        self._newest, asked_at = batch.figures["batch"], batch.figures["asked_at"]
        if self._request is not None and asked_at is not None and asked_at >= self._request.at:
            self._snapshot_batch, self._next_s = batch, self._now_s()

    @property
    def is_due(self) -> bool:
        """Whether it is time to request a snapshot or to mark one complete."""
        return self._now_s() >= self._next_s and (self._snapshot_batch is not None or self._newest > self._marked)

    def advance(self, record: DomainRecord, store: FileStore, topics: TopicAdmin) -> None:
        """Requests or marks a snapshot. If this raises BrokerUnavailable, the step becomes due again shortly."""
        self._next_s = self._now_s() + _RETRY_S
        try:
            self._request_or_mark(record, store, topics)
        except BrokerUnavailable:
            raise
        except Error as error:
            self._snapshot_batch = self._request = None
            self._log.warning(
                "no snapshot",
                topic=self._settings.own_topics.state,
                reason=error.what,
                remedy="Allow the sequencer to read and write this topic, or a lost checkpoint may be unrecoverable",
            )
        self._next_s = self._now_s() + EVERY_S

    def _request_or_mark(self, record: DomainRecord, store: FileStore, topics: TopicAdmin) -> None:
        if self._snapshot_batch is not None and self._request is not None:
            self._mark(self._snapshot_batch, self._request, record, store, topics)
            self._snapshot_batch = self._request = None
        else:
            self._request = self._request_snapshot(record)

    def _request_snapshot(self, record: DomainRecord) -> _Request:
        """Requests a snapshot. It first tests write access to the state topic, which the workers will need."""
        writer.write(self._settings, self._settings.own_topics.state, b"", _PROBE)
        state_end, stamps_ends = self._ends()
        return _Request(at=claims.repeat(self._settings, record), state_end=state_end, stamps_ends=stamps_ends)

    def _mark(
        self, written: BatchProgress, request: _Request, record: DomainRecord, store: FileStore, topics: TopicAdmin
    ) -> None:
        try:
            mark = self._mark_of(written, request, record, store)
        except StateError as error:  # The driver was late, and Spark has already deleted the batch from its log.
            self._log.warning("snapshot left out", batch=written.figures["batch"], reason=error.what)
            return
        topic, wire = self._settings.own_topics.state, encode_mark(mark)
        writer.write(self._settings, topic, wire.value, wire.headers)
        self._marked = mark.batch
        try:
            topics.trim(topic, request.state_end)
        except BrokerUnavailable:
            raise
        except Error as error:
            self._log.warning(
                "older snapshots stay",
                topic=topic,
                reason=error.what,
                remedy="Allow the sequencer to delete records from this topic, or it will keep growing",
            )

    def _mark_of(
        self, written: BatchProgress, request: _Request, record: DomainRecord, store: FileStore
    ) -> SnapshotMark:
        settings = self._settings
        end = planned_end(store, record, written.planned, settings.checkpoint_dir)
        _, stamps_ends = self._ends()
        # A batch is planned before it writes, so these end offsets are this batch's only if no later one is planned.
        is_last = newest_batch(store, "offsets") == written.planned
        if isinstance(store, OwnRun):
            store.confirm()  # A successor plans its batches in another folder.
        return SnapshotMark(
            domain=settings.domain,
            incarnation=record.incarnation,
            batch=written.figures["batch"],
            cut=end.cut,
            ends=offsets_at(record, end),
            starts=record.starts,
            topic_order=end.topic_order_in(record.orders),
            stamps_begins=request.stamps_ends,
            stamps_ends=stamps_ends if is_last else None,
            keys=self._keys,
        )

    def _ends(self) -> tuple[int, tuple[int, ...]]:
        """Returns the end offset of the state topic and of each stamps partition."""
        names, partitions = self._settings.own_topics, self._settings.stamps_partitions
        with LogReader.of(self._settings) as reader:
            held = reader.held({names.state: 1, names.stamps: partitions})
        ends = {(at.topic, at.partition): end for at, (_, end) in held.items()}
        return ends[names.state, 0], tuple(ends[names.stamps, number] for number in range(partitions))
