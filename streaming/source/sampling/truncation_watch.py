"""Keeps track of which partitions have lost records, for processes that continue with the others."""

from collections.abc import Callable, Mapping, Sequence

from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.source.sampling.log_marks import combined
from totalorder.streaming.source.sampling.policy import Mark, Truncated
from totalorder.streaming.source.sampling.sampler import OffsetSampler
from totalorder.streaming.source.sampling.settings import FOR_TRUNCATIONS

_NO_MARK = Mark(0, -1)


class TruncationWatch:
    """Samples end offsets twice a second, and validates each new leader against them.

    Attributes:
        truncated: The first lost offset of each truncated partition, or None if no leader epoch shows it. Such a
            partition is not sampled until `review` removes it from here.
    """

    def __init__(
        self,
        servers: str,
        kafka: Mapping[str, str],
        marks: Mapping[Source, Mark],
        *,
        may_be_denied: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._servers, self._kafka, self._marks = servers, kafka, dict(marks)
        self._may_be_denied = may_be_denied
        self._sampler: OffsetSampler | None = None
        self._watched: tuple[Sequence[Source], set[Source]] = (), set()
        self.truncated: dict[Source, int | None] = {}
        self._failed: dict[Source, Mark] = {}
        """The last mark of each truncated partition."""
        self._left_at: dict[Source, tuple[int | None, int]] = {}
        """The slice log's end offset of each reviewed partition, and the epoch of its lost records or -1."""

    def adopt(self, logged: Mapping[Source, Mark]) -> None:
        """Validates the slice log's marks too, which shows a truncation from before this process started."""
        self.close()
        self._marks = combined(self._marks, logged)

    def review(
        self, ends: Mapping[Source, int], logged: Mapping[Source, Mark]
    ) -> tuple[dict[Source, int | None], list[Source]]:
        """Returns the new entries of `truncated`, and those that it removes because the job samples them again.

        `ends` and `logged` are the slice log's end offsets and marks.
        """
        new = {source: offset for source, offset in self.truncated.items() if source not in self._left_at}
        if new:
            self.close()
        for source in new:
            marks = self._failed.pop(source, _NO_MARK), logged.get(source, _NO_MARK)
            self._left_at[source] = ends.get(source), min((mark.epoch for mark in marks if mark.epoch >= 0), default=-1)

        repaired = [
            source
            for source, (end, epoch) in self._left_at.items()
            if ends.get(source) != end or logged.get(source, _NO_MARK).epoch > epoch
        ]
        for source in repaired:
            del self.truncated[source], self._left_at[source]
            self._marks.pop(source, None)
        return {source: offset for source, offset in new.items() if source not in repaired}, repaired

    def poll(self, sources: Sequence[Source]) -> bool:
        """Returns whether all partitions are confirmed or known to be truncated. Raises the sampler's other errors."""
        if (sources, set(self.truncated)) != self._watched:
            self.close()
            self._watched = sources, set(self.truncated)

        if self._sampler is None:
            if not (intact := self.intact(sources)):
                return True
            self._sampler = OffsetSampler(
                self._servers,
                self._kafka,
                FOR_TRUNCATIONS,
                on_look=lambda _: None,
                may_be_denied=self._may_be_denied,
                quiet=True,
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
        return {source: mark for source, mark in self._all_marks().items() if source not in self.truncated}

    def _all_marks(self) -> dict[Source, Mark]:
        return self._marks | (self._sampler.marks() if self._sampler else {})

    def close(self) -> None:
        """Stops sampling until the next `poll`."""
        if self._sampler is not None:
            self._sampler.stop()
        self._failed |= {source: mark for source, mark in self._all_marks().items() if source in self.truncated}
        self._marks = self.marks()
        self._sampler = None
