"""Summarizes how far the stamps have come, in offsets that can be found in the slice log."""

from collections import deque
from collections.abc import Mapping
from dataclasses import dataclass, field

from totalorder.sequencer.wire.control import Answer, Ended, Grant, Rejection, Retired, Skipped
from totalorder.sequencer.wire.stamps import KafkaTopic, Source, StampedBatch

CONTROL = Source("", "", 0)
"""Stands for the control topic's partition, whose topic id neither stamps nor responses give."""
_OUTDATED = ("generation ", "not the holder ")
"""How the registry rejects a subscriber's request after a takeover. It never rejects a skip request like that."""
_MAX_WAITING = 256
"""With more batches than this waiting for delivery, the newest are merged."""


@dataclass(kw_only=True)
class Checkpoint:
    """Everything through position `g`, the end of a batch, has been delivered by its stamps.

    Attributes:
        g: The last position of the batch.
        ends: The offset through which each partition is stamped, if it has advanced since the previous checkpoint.
        landmarks: The part of `ends` that the last batch read within its own slices. It is empty if that batch may
            have skipped lost offsets, because such a batch reads ahead of the log.
        retired: The topics that were retired at or before `g`.
    """

    g: int
    ends: dict[Source, int]
    landmarks: Mapping[Source, int] = field(default_factory=dict)
    retired: set[KafkaTopic] = field(default_factory=set)


class CheckpointQueue:
    """Collects batches and responses as they arrive, and turns them into checkpoints once delivery has passed them."""

    def __init__(self) -> None:
        self._batches: deque[tuple[int, int, dict[Source, int], dict[Source, int]]] = deque()
        """For each batch: its g, its number, its ends merged with those of dropped batches, and its own ends."""
        self._g = 0

        self._answered: dict[int, int] = {}
        """For each batch, the offset after the last control record that it answered."""
        self._irregular: set[int] = set()
        """The batches that answered a skip request, or may have rejected one."""
        self._retired: dict[KafkaTopic, int] = {}
        self._last: tuple[int, Mapping[Source, int]] = 0, {}
        """The number and landmarks of the last batch in a checkpoint."""

        self._links: dict[str, tuple[int, bool]] = {}
        self._expiries: list[int] = []
        """The g of each known expiry that no checkpoint has covered."""
        self.leases = 0
        """The most expiries that can follow the last checkpoint. Each takes a position without having a record."""

    def answer(self, answer: Answer) -> None:
        """Note a record of the grants topic."""
        if answer.offset >= 0:
            self._answered[answer.batch] = max(self._answered.get(answer.batch, 0), answer.offset + 1)

        if isinstance(answer, Skipped) or (isinstance(answer, Rejection) and not answer.reason.startswith(_OUTDATED)):
            self._irregular.add(answer.batch)
        elif isinstance(answer, Retired):
            topic = KafkaTopic(answer.topic, answer.topic_id)
            self._retired[topic] = min(answer.g, self._retired.get(topic, answer.g))
        elif isinstance(answer, Grant | Ended):
            g, had_lease = self._links.get(answer.id, (0, False))
            if answer.g > g:
                has_lease = isinstance(answer, Grant) and answer.lease_s > 0
                self._links[answer.id] = answer.g, has_lease
                self.leases += has_lease - had_lease
                if isinstance(answer, Ended) and answer.reason == "expired":
                    self._expiries.append(answer.g)
                    self.leases += 1

    def stamped(self, batch: StampedBatch) -> None:
        """Note a batch of any stamps partition. Only the first copy of each batch counts."""
        if batch.g <= self._g:
            return
        self._g = batch.g
        ends = batch.next_offsets
        merged = self._batches.pop()[2] if len(self._batches) >= _MAX_WAITING else {}
        merged.update(ends)
        self._batches.append((batch.g, batch.batch, merged, ends))

    @property
    def has_batches(self) -> bool:
        """Whether any batch waits for delivery."""
        return bool(self._batches)

    def is_irregular(self, batch: int) -> bool:
        """Return whether a batch that no checkpoint has covered yet may have read control records ahead of the log."""
        return batch in self._irregular

    def is_retired(self, source: Source) -> bool:
        """Return whether any response so far has retired a partition's topic."""
        return source.kafka_topic in self._retired

    def _landmarks(self, number: int, ends: dict[Source, int]) -> Mapping[Source, int]:
        """A batch without any, such as one that only expires a lease, leaves those of its predecessor valid."""
        if number in self._irregular:
            return {}
        if number in self._answered:
            return ends | {CONTROL: self._answered[number]}
        before, landmarks = self._last
        return landmarks if not ends and number == before + 1 else ends

    def take(self, delivered_g: int) -> Checkpoint | None:
        """Return one checkpoint for all batches that end at or before `delivered_g`, or None if there are none."""
        if not self._batches or self._batches[0][0] > delivered_g:
            return None

        ends: dict[Source, int] = {}
        while self._batches and self._batches[0][0] <= delivered_g:
            g, number, merged, last = self._batches.popleft()
            ends |= merged
            landmarks = self._landmarks(number, last)
            self._last = number, landmarks

        if answered := [self._answered.pop(batch) for batch in list(self._answered) if batch <= number]:
            ends[CONTROL] = max(answered)
        self._irregular = {batch for batch in self._irregular if batch > number}

        later = [at for at in self._expiries if at > g]
        self.leases -= len(self._expiries) - len(later)
        self._expiries = later

        retired = {topic for topic, at in self._retired.items() if at <= g}
        return Checkpoint(g=g, ends=ends, landmarks=landmarks, retired=retired)
