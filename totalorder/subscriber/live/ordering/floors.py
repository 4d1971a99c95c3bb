"""`Floors`: how far the stamps have delivered or confirmed each partition."""

from collections.abc import Mapping, Sequence

import numpy as np

from totalorder.sequencer.wire.stamps import KafkaTopic, Source
from totalorder.subscriber.delivery.columns import EventColumns
from totalorder.subscriber.delivery.event_partition import GONE
from totalorder.subscriber.live.ordering import slice_kernel


class Floors:
    """A partition's *floor* is the offset below which the stamps have left nothing to deliver.

    Attributes:
        g: The greatest position that the stamps have passed.
        retired: The topics that get no more stamps.
    """

    def __init__(self) -> None:
        self.g = 0
        self.retired: set[KafkaTopic] = set()
        self._offsets: dict[Source, int] = {}
        self._run_sources: Sequence[Source] = ()
        self._run_ends = np.zeros(0, np.int64)
        """The offsets from `raise_past` that are not in `_offsets` yet."""

    @property
    def offsets(self) -> dict[Source, int]:
        """The floors above 0, regardless of `retired`."""
        self._merge_runs()
        return self._offsets

    def of(self, source: Source) -> int:
        """Return a partition's floor, which is GONE if it is retired."""
        return GONE if self.retired and source.kafka_topic in self.retired else self.offsets.get(source, 0)

    def raise_to(self, ends: Mapping[Source, int], g: int) -> None:
        """Note that the stamps have passed the events below these offsets, through position `g`."""
        offsets = self._offsets
        for source, end in ends.items():
            if end > offsets.get(source, 0):
                offsets[source] = end
        self.g = max(self.g, g)

    def raise_past(self, events: EventColumns, g: int) -> None:
        """Do the same for some events. Consecutive runs share the work for each of their partitions."""
        if self._run_sources is not events.sources or len(self._run_ends) != len(events.sources):
            self._merge_runs()
            self._run_sources, self._run_ends = events.sources, np.zeros(len(events.sources), np.int64)
        slice_kernel.raise_ends(events.source, events.records.offsets, self._run_ends)
        self.g = max(self.g, g)

    def _merge_runs(self) -> None:
        if sources := self._run_sources:
            self._run_sources = ()
            numbers = self._run_ends.nonzero()[0].tolist()
            self.raise_to({sources[number]: self._run_ends.item(number) for number in numbers}, 0)
