"""The reference implementation of the order within a slice, one event at a time."""

from collections.abc import Mapping, Sequence
from operator import itemgetter
from typing import Protocol, TypeVar

from totalorder.sequencer.wire.slices.log import Slice
from totalorder.sequencer.wire.stamps import Source


class Timestamped(Protocol):
    """A record with Kafka's timestamp."""

    @property
    def timestamp_ms(self) -> int: ...


R = TypeVar("R", bound=Timestamped)


def slice_order(piece: Slice, records: Mapping[Source, Sequence[R]]) -> list[R]:
    """Returns the events of a slice that is not a backlog in their final order.

    `records` has, for any of the slice's event partitions, all committed records of its range in offset order. The sort
    key is (τ, precedence, topic name, topic id, partition, offset), where τ is the highest timestamp in the range up to
    the record. No sampler's clock affects it.
    """
    return [record for _, record in slice_order_with_tau(piece, records)]


def slice_order_with_tau(piece: Slice, records: Mapping[Source, Sequence[R]]) -> list[tuple[int, R]]:
    """Returns the same as `slice_order`, with the τ of each record."""
    listed = piece.layout.topic_order
    keyed = []
    for source in sorted(records, key=lambda at: (listed.index(at.topic) if at.topic in listed else len(listed), at)):
        tau = -(1 << 63)
        for record in records[source]:
            tau = max(tau, record.timestamp_ms)
            keyed.append((tau, record))
    return sorted(keyed, key=itemgetter(0))
