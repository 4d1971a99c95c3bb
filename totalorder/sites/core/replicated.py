"""Decides which records of a region's ordered topic would keep their place after the loss of any one region.

A record depends on all events before it. Those of another unsealed site are in two regions already: in that site's
Kafka, and in this topic. Those of the home and of sealed sites are in two once a peer's export has committed them.
The default time of a seal follows every event that a surviving export has.
"""

from collections import deque
from collections.abc import Collection

from totalorder.sites.core.membership import Membership
from totalorder.sites.core.position import FederationPosition

_MAX_COMMITS = 1_000


def is_in_order(position: FederationPosition, membership: Membership) -> bool:
    """Return False if a position has passed a seal without knowing it, or knows one that `membership` lacks."""
    for cursor in position.cursors:
        absences = membership.absences(cursor.site)
        if cursor.seals > len(absences):
            return False
        if cursor.seals < len(absences) and cursor.last_ms > absences[cursor.seals].sealed_ms:
            return False
    return True


def is_replicated(
    own: FederationPosition, home: str, peers: Collection[FederationPosition | None], membership: Membership
) -> bool:
    """Return whether no loss of one region can undo the events through `own`.

    `peers` has the committed position of each other unsealed region, or None if that is unknown.
    """
    if not is_in_order(own, membership):
        return False
    if not peers:
        return True

    copied_ms: dict[str, int] = {}
    for peer in peers:
        if peer is not None and is_in_order(peer, membership):
            for cursor in peer.cursors:
                copied_ms[cursor.site] = max(copied_ms.get(cursor.site, 0), cursor.through_ms)

    for cursor in own.cursors:
        is_dropped = cursor.site not in copied_ms and bool(copied_ms) and membership.has_left(cursor.site)
        needs_copy = cursor.site == home or (membership.is_sealed(cursor.site) and not is_dropped)
        if needs_copy and cursor.last_ms > copied_ms.get(cursor.site, 0):
            return False
    return True


class ReplicatedEnd:
    """Follows the commits of one export.

    Attributes:
        end: The offset below which all records of the ordered topic are replicated. It never decreases.
    """

    def __init__(self, home: str, membership: Membership) -> None:
        self._home = home
        self._membership = membership
        self._commits: deque[tuple[int, FederationPosition]] = deque(maxlen=_MAX_COMMITS)
        """The end offsets above `end`, with their positions. Without an old one, `end` only takes a larger step."""
        self.end = 0

    def note_commit(self, end: int, position: FederationPosition) -> None:
        """Note a position that includes all records below an offset. A later one replaces it, and may know a seal."""
        if self._commits and self._commits[-1][0] == end:
            self._commits.pop()
        if end > self.end:
            self._commits.append((end, position))

    def advance(self, peers: Collection[FederationPosition | None]) -> None:
        """Move `end` as far as the peers' positions allow. See `is_replicated`."""
        while self._commits:
            end, position = self._commits[0]
            if is_replicated(position, self._home, peers, self._membership):
                self.end = end
            elif is_in_order(position, self._membership):
                return
            self._commits.popleft()
