"""The sizes and timeouts of the overlay."""

from dataclasses import dataclass


@dataclass(frozen=True, kw_only=True, slots=True)
class Tuning:
    """The sizes and timeouts of the overlay. Relays with different values work together.

    Attributes:
        digit_bits: Pastry's b: the routing table has 2^b columns.
        leaf_size: Pastry's l: the size of the leaf set.
        tick_s: How often the host calls `tick`.
        ping_s: A peer that was silent for this long is pinged.
        peer_timeout_s: A peer that was silent for this long is removed.
        join_timeout_s: A relay whose join has had no response for this long may become a root.
        maintain_s: How often a relay compares peers with a neighbour and looks for other parts of the overlay.
        remember_s: How long a relay remembers a removed peer, and a peer that it measured and did not keep.
        margin_s: A peer replaces a table entry only if its round-trip time is shorter by this much.
        refresh_s: How often a child repeats its request.
        child_timeout_s: A child that has not repeated its request for this long is removed.
        beat_timeout_s: A child leaves a parent that has sent no heartbeat for this long.
        fallback_s: A relay reads a tree from Kafka if no source has supplied it for this long.
        slow_s: A child leaves a parent if its tree is this far behind, and does not gain for as long again.
        stuck_s: A relay reads a tree from Kafka if it is this far behind even after changing parents.
        level_s: Each level below the root's children waits this much longer, so that the highest relay acts first.
        avoid_s: How long a child routes around a parent that it has left.
        page_bytes: The size at which a span for a child ends.
        history_bytes: How much of a ring a child gets if it has none.
        max_trees: The most trees that a relay joins for its children.
    """

    digit_bits: int = 4
    leaf_size: int = 16
    tick_s: float = 0.25
    ping_s: float = 1.0
    peer_timeout_s: float = 3.0
    join_timeout_s: float = 3.0
    maintain_s: float = 5.0
    remember_s: float = 600.0
    margin_s: float = 0.002
    refresh_s: float = 2.0
    child_timeout_s: float = 7.0
    beat_timeout_s: float = 2.5
    fallback_s: float = 5.0
    slow_s: float = 2.0
    stuck_s: float = 10.0
    level_s: float = 0.5
    avoid_s: float = 30.0
    page_bytes: int = 256 * 1024
    history_bytes: int = 32 * 1024 * 1024
    max_trees: int = 10_000
