"""Follows the digest chain of one stamps partition to classify batches as new, duplicate or contradictory."""

from collections import OrderedDict
from typing import Protocol

from totalorder.errors import BatchesMissing, Contradiction
from totalorder.sequencer.wire.limits import MAX_CUTS_PER_TRIGGER
from totalorder.sequencer.wire.stamps import StampedBatch

REMEMBERED_BATCHES = 2 * MAX_CUTS_PER_TRIGGER
"""The number of recent batches whose digests and checksums are kept for comparison with duplicates.

A replay writes a whole trigger again, and a replaced job may still be writing the one before.
Older duplicates are dropped unchecked. Each digest covers the previous one, so a diverging job is still detected when
it reaches a remembered batch or the next new one.
"""

CONFLICT_REMEDY = (
    "If Kafka was restored from a backup while this process ran, restart it. Otherwise two sequencers write to this "
    "domain, or a checkpoint was replaced: stop one and start a new domain"
)


class TimedBatch(Protocol):
    """Anything that has a batch's number and time."""

    @property
    def batch(self) -> int: ...

    @property
    def time_ms(self) -> int: ...


def is_of_earlier_trigger(one: TimedBatch, other: TimedBatch) -> bool:
    """Returns whether a batch is known to belong to an earlier trigger than `other`, whose batches have one time.

    Every attempt at a trigger writes its batches again from the first. So a partition's last records can be duplicates
    of any of them, and its newest batch is found only by reading back to an earlier trigger.
    """
    distance = other.batch - one.batch
    return distance >= MAX_CUTS_PER_TRIGGER or (distance > 0 and one.time_ms != other.time_ms)


class Chain:
    """Accepts the batches of a stamps partition in log order.

    The chain starts after batch number `batch`. `digest` is that batch's digest, or empty if it is unknown.
    """

    def __init__(self, domain: str, partition: int, *, batch: int, digest: str) -> None:
        self._name = f"{domain}.stamps[{partition}]"
        self.repeated = 0
        """How many batches were ignored."""
        self._digests: OrderedDict[int, tuple[str, str]] = OrderedDict()
        """The digest and the checksum, if it is known, of each remembered batch."""
        self._incarnation = 0
        self.resume_after(batch, digest)
        if digest:
            self._digests[batch] = (digest, "")

    def resume_after(self, batch: int, digest: str) -> None:
        """Resumes after the given batch, because the batches in between are not needed."""
        self._last = (batch, digest, 0)

    @property
    def last(self) -> int:
        """The number of the last accepted batch."""
        return self._last[0]

    def admit(self, batch: StampedBatch) -> bool:
        """Accepts the next batch. Returns False if it is a duplicate or comes from a replaced job.

        Raises Contradiction if it conflicts with the chain, and BatchesMissing if earlier batches are missing.
        """
        if batch.incarnation < self._incarnation or self._is_repeated(batch):
            self.repeated += 1
            return False
        self._check_follows(batch, *self._last)
        assert batch.batch == self.last + 1, f"{self._name} accepted batch {batch.batch} after batch {self.last}"
        self._incarnation = batch.incarnation
        self._last = (batch.batch, batch.digest, batch.g)
        self._digests[batch.batch] = (batch.digest, batch.checksum)
        if len(self._digests) > REMEMBERED_BATCHES:
            self._digests.popitem(last=False)
        return True

    def _is_repeated(self, batch: StampedBatch) -> bool:
        if batch.batch > self._last[0]:
            return False
        digest, checksum = self._digests.get(batch.batch, ("", ""))
        for name, known, found in (("digests", digest, batch.digest), ("checksums", checksum, batch.checksum)):
            if known and known != found:
                raise Contradiction(
                    f"Conflicting stamps: {self._name} has batch {batch.batch} twice, with {name} {known[:12]} and "
                    f"{found[:12]}",
                    remedy=CONFLICT_REMEDY,
                )
        return True

    def _check_follows(self, batch: StampedBatch, last: int, digest: str, g: int) -> None:
        if batch.batch > last + 1:
            raise BatchesMissing(
                f"Stamps were deleted before they were read: {self._name} goes from batch {last} to {batch.batch}",
                remedy="Increase the retention of the stamps topic. Events cannot be ordered without their stamps. "
                'To discard all undelivered events and continue from now, use start="now" (--start now)',
                batch=batch.batch,
            )
        if (digest and batch.previous_digest != digest) or batch.g < g:
            raise Contradiction(
                f"Broken digest chain: batch {batch.batch} of {self._name} does not continue batch {last} "
                f"({digest[:12]})",
                remedy=CONFLICT_REMEDY,
            )
