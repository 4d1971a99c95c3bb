"""EpTO's ordering component: events wait for a number of rounds and then leave in the order of their keys.

Every comparison uses the whole key. The paper compares timestamps alone, which lets two processes deliver events with
equal timestamps in different orders.
"""

import math
from heapq import heappop, heappush


def fanout(members: int) -> int:
    """Return how many peers get each ball in a group of this size, which includes the sender.

    This is the paper's 2e ln n / ln ln n, rounded up. The formula is meaningless for small groups, so up to 16 members
    send to all others.
    """
    if members <= 16:
        return max(members - 1, 0)
    return min(members - 1, math.ceil(2 * math.e * math.log(members) / math.log(math.log(members))))


class OrderQueue[Key: tuple[int, ...]]:
    """Holds event keys until they are stable and releases them in order.

    The queue does not remember released keys, so the caller must not add a key again after its release.

    Args:
        hold: The age in rounds at which a key is stable. The paper's rule `ttl > TTL` is `hold = TTL + 1`.
        last: The greatest key that was released before, if any.
    """

    __slots__ = ("_born", "_heap", "hold", "last", "rounds")

    def __init__(self, hold: int, last: Key | None = None) -> None:
        self.hold = hold
        self.last = last
        self.rounds = 0
        self._heap: list[Key] = []
        self._born: dict[Key, int] = {}

    def __len__(self) -> int:
        return len(self._heap)

    def has_passed(self, key: Key) -> bool:
        """Return whether the key can no longer be released in order."""
        return self.last is not None and key <= self.last

    def add(self, key: Key, age: int = 0) -> None:
        """Hold a key that is `age` rounds old. A key that is already held keeps the greater of its two ages."""
        born = self.rounds - age
        known = self._born.get(key)
        if known is None:
            heappush(self._heap, key)
        if known is None or born < known:
            self._born[key] = born

    def tick(self) -> None:
        """Make every key one round older."""
        self.rounds += 1

    def release(self, barrier: Key | None = None) -> list[tuple[Key, bool]]:
        """Remove and return the keys that are due, in order, each with a flag that says whether it is late.

        A late key, which is one whose turn has passed, is due at once. Any other key is due when it and all smaller
        keys are stable, unless it is greater than `barrier`.
        """
        heap, due = self._heap, []
        while heap:
            key = heap[0]
            late = self.has_passed(key)
            if not late:
                if self.rounds - self._born[key] < self.hold or (barrier is not None and key > barrier):
                    break
                self.last = key
            del self._born[heappop(heap)]
            due.append((key, late))
        return due
