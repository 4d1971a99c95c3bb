"""Damaged offset ranges that an operator has accepted as lost (docs/adr/0060).

A range is recorded by a `Skip` request whose nonce is `<cause>:<partition>:<begin>:<end>`. The response repeats the
nonce, so the grants topic has the whole range, while its `lost` has only the part that was never stamped.
"""

import re
from collections.abc import Iterable, Iterator
from typing import Literal, NamedTuple

from totalorder.sequencer.wire.control import Answer, Skip, Skipped
from totalorder.sequencer.wire.limits import MAX_COUNT, MAX_PARTITION_NUMBER
from totalorder.sequencer.wire.stamps import Source

Cause = Literal["truncated", "corrupt"]
RESTORED = (
    "Kafka was restored from a backup, or lost records of the domain's own topics. Rebuild the checkpoint by running "
    "`totalorder recover` with an empty directory, first with --check. If that fails, start a new domain "
    "(docs/operations/recovery.md)"
)
"""The remedy for damage to the domain's own topics, which no repair covers."""
_SENDER = "repair"
_NONCE = re.compile(r"(truncated|corrupt):([0-9]{1,10}):([0-9]{1,19}):([0-9]{1,19})")


class Damage(NamedTuple):
    """Offsets `begin` to `end` (exclusive) of an event partition, which nobody may read, even if they have stamps.

    "truncated" offsets may now hold other records than those that were stamped. "corrupt" ones cannot be decoded.
    """

    source: Source
    begin: int
    end: int
    cause: Cause

    def __str__(self) -> str:
        return f"{self.source.topic}[{self.source.partition}], offsets {self.begin} to {self.end - 1}"


def skip_of(damage: Damage) -> Skip:
    """Returns the request that records the damage. Send it only when batches have read all earlier offsets."""
    topic, topic_id, partition = damage.source
    return Skip(
        id=_SENDER,
        nonce=f"{damage.cause}:{partition}:{damage.begin}:{damage.end}",
        topic=topic,
        topic_id=topic_id,
        partition=partition,
        begin=damage.begin,
        end=damage.end,
    )


def damage_in(record: Answer | Skip) -> Damage | None:
    """Returns the damage that a response or request records, or None. Ranges can repeat and overlap."""
    if not isinstance(record, Skipped | Skip) or (found := _NONCE.fullmatch(record.nonce)) is None:
        return None

    partition, begin, end = map(int, found.groups()[1:])
    if partition > MAX_PARTITION_NUMBER or not begin < end <= MAX_COUNT:
        return None
    cause: Cause = "truncated" if found[1] == "truncated" else "corrupt"
    return Damage(Source(record.topic, record.topic_id, partition), begin, end, cause)


def reported_ranges(answer: Skipped) -> dict[int, tuple[int, int]]:
    """Returns the offsets that the loss notice at the response's position covers, by partition.

    After a truncation they start before `lost`, because new records under old stamps are not delivered either.
    """
    damage = damage_in(answer)
    if damage is None or damage.cause != "truncated":
        return dict(answer.lost)
    return {partition: (min(begin, damage.begin), end) for partition, (begin, end) in answer.lost.items()}


def intact_parts(offsets: tuple[int, int], damaged: Iterable[tuple[int, int]]) -> Iterator[tuple[int, int]]:
    """Yields the parts of an offset range outside the damaged ranges, in order. All ends are exclusive."""
    first, end = offsets
    for begin, after in sorted(damaged):
        if first < min(begin, end):
            yield first, min(begin, end)
        first = max(first, after)
    if first < end:
        yield first, end


def repair_command(topic: str, partition: int) -> str:
    """Returns the command that accepts a partition's damage, for error messages."""
    return f"`totalorder topics repair {topic} --partition {partition}` with the job's settings"
