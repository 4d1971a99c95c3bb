"""Measures the broker storage for cuts, by writing a cuts topic in the same way as the job's source."""

from contextlib import ExitStack, closing

import numpy as np

from totalorder.bench.bytes.log import MeasuredLog
from totalorder.bench.domain import EVENT_PARTITIONS
from totalorder.kafka.log.writer import LogWriter
from totalorder.sequencer.batch import Batch
from totalorder.sequencer.wire.cuts import Cut, CutEncoder
from totalorder.sequencer.wire.stamps import Source

SAMPLE_MS = 5
_TIMEOUT_S = 60.0
_ID = "AAAAAAAA-AAAA-AAAA-AAAA-AAAAAAAAAAAA"


class CutsLog(MeasuredLog):
    """Writes the cuts topic of a dedicated domain and reports its size."""

    def __init__(self, servers: str, domain: str) -> None:
        super().__init__(servers, domain, "cuts")
        self._encoder = CutEncoder()
        partitions = [
            (self._settings.own_topics.control, 0),
            *(("events", partition) for partition in range(EVENT_PARTITIONS)),
        ]
        self._sources = tuple(Source(topic, _ID, partition) for topic, partition in partitions)
        self._ends = np.zeros(len(partitions), dtype=np.int64)
        self._cuts = 0

    def _open(self, stack: ExitStack) -> None:
        super()._open(stack)
        self._publisher = stack.enter_context(closing(LogWriter(self._settings.bootstrap_servers, {}, self._topic)))

    def write(self, batch: Batch, *, is_backlog: bool) -> None:
        """Sends the cut of a `Domain` batch and waits for the broker's acknowledgement."""
        record = self._encoder.encode(self.cut_of(batch, is_backlog=is_backlog))
        self._publisher.send(record.value, record.headers)
        self._publisher.await_acknowledged(_TIMEOUT_S)

    def cut_of(self, batch: Batch, *, is_backlog: bool) -> Cut:
        """Returns the cut of the next batch, with one slice per SAMPLE_MS, or a single slice for a backlog."""
        slices = np.zeros_like(batch.timestamp_ms) if is_backlog else batch.timestamp_ms // SAMPLE_MS
        source = 1 + batch.source  # The control partition comes first and never advances.
        used, slice_ = np.unique(slices, return_inverse=True)
        advances = np.zeros((len(used), len(self._sources)), dtype=np.int64)
        np.add.at(advances, (slice_, source), 1)
        of_slice, indices = np.nonzero(advances)
        self._cuts += 1
        begins, self._ends = self._ends, self._ends + advances.sum(axis=0)
        return Cut(
            domain=self._settings.domain,
            incarnation=1,
            cut=self._cuts,
            sources=self._sources,
            begins=begins,
            slice_start=np.searchsorted(of_slice, np.arange(len(used) + 1)),
            source_index=indices,
            count=advances[of_slice, indices],
        )
