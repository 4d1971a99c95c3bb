"""Reads a compacted partition to its current end."""

from collections.abc import Callable, Iterator

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.transport import Partition, Transport


def read_compacted_to_end(
    transport: Transport, partition: Partition, received: Callable[[], int], *, once: bool = False
) -> Iterator[None]:
    """Yields, so that the caller can poll, until the newest record of every key has been read.

    "Newest" refers to the time of the last end-offset request. `received` returns the number of records received from
    the partition. See Transport for `once`.

    Compaction may remove a record in favour of a newer one beyond the end offset that we requested. We therefore
    request the end offset again until a pass has no gaps. Concurrent writes do not prolong this. Waiting for an end
    offset that stops moving would never finish on a busy partition.
    """
    is_whole = False
    while not is_whole:
        begin, before = transport.position(partition), received()
        end = transport.end_offsets([partition], once=once)[partition]
        while transport.position(partition) < end:
            yield
        is_whole = received() - before == transport.position(partition) - begin


def unread_yet(topic: str, within_s: float, setting: str) -> BrokerUnavailable:
    """Returns the error for a topic that is read too slowly although brokers respond. `setting` names the timeout."""
    return BrokerUnavailable(
        f"Read timed out: {topic} could not be read to its end within {within_s:g} s",
        remedy=f"Check the broker and the load on this machine, or increase {setting}",
    )
