"""Keeps track of which partitions have lost records, for processes that continue with the others."""

from collections.abc import Mapping, Sequence

from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.policy import Mark, Truncated
from totalorder.streaming.source.sampling.sampler import OffsetSampler

_SAMPLE_MS = 500


class TruncationWatch:
    """Samples end offsets twice a second, and validates each new leader against them.

    Attributes:
        truncated: The first lost offset of each truncated partition, or None if no leader epoch shows it. Such a
            partition is not sampled until the caller removes it from here.
    """

    def __init__(self, servers: str, kafka: Mapping[str, str], marks: Mapping[Source, Mark]) -> None:
        self._servers, self._kafka, self._marks = servers, kafka, dict(marks)
        self._sampler: OffsetSampler | None = None
        self._watched: tuple[Sequence[Source], set[Source]] = (), set()
        self.truncated: dict[Source, int | None] = {}

    def poll(self, sources: Sequence[Source]) -> bool:
        """Returns whether all partitions are confirmed or known to be truncated. Raises the sampler's other errors."""
        if (sources, set(self.truncated)) != self._watched:
            self.close()
            self._watched = sources, set(self.truncated)

        if self._sampler is None:
            if not (intact := self.intact(sources)):
                return True
            self._sampler = OffsetSampler(
                self._servers, self._kafka, on_look=lambda _: None, look_ms=_SAMPLE_MS, quiet=True
            )
            self._sampler.watch(intact, marks=self._marks)
            self._sampler.start()

        try:
            sample = self._sampler.newest()
        except Truncated as error:
            self.truncated |= error.first_lost
            self.close()
            return False
        return sample is not None and not sample.silent

    def intact(self, sources: Sequence[Source]) -> list[Source]:
        """Returns the partitions that are not known to be truncated."""
        return [source for source in sources if source not in self.truncated]

    def marks(self) -> dict[Source, Mark]:
        """Returns the newest end offset and leader epoch of each intact partition."""
        found = self._marks | (self._sampler.marks() if self._sampler else {})
        return {source: mark for source, mark in found.items() if source not in self.truncated}

    def close(self) -> None:
        """Stops sampling until the next `poll`."""
        if self._sampler is not None:
            self._sampler.stop()
        self._marks = self.marks()
        self._sampler = None
