"""The paper's two special queues: the wait-ready queue (section 4.2) and the re-ordering buffer (section 4.3)."""

from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from totalorder.bench.replication.network import OutputQueue
from totalorder.bench.replication.workload import Publication, Subscription


class Tagged(NamedTuple):
    """A publication with the subscriptions that its sender knows it to match."""

    publication: Publication
    matching: Sequence[Subscription]


class WaitReadyQueue(OutputQueue):
    """Holds each publication until one of its subscriptions has a path through the replica.

    Control messages go first, then the ready queues in round robin. Ordinary user messages follow once the ready queues
    are empty and replication is complete.
    """

    def __init__(self) -> None:
        super().__init__()
        self.suspended = True
        self._queues: defaultdict[Subscription, deque[Tagged]] = defaultdict(deque)
        self._ready: set[Subscription] = set()
        self._turns: deque[Subscription] = deque()
        self._unsent: set[Publication] = set()

    def __len__(self) -> int:
        return len(self._unsent) + len(self.user)

    def index(self, tagged: Tagged) -> None:
        """Append a publication to the queue of each subscription that it matches."""
        self._unsent.add(tagged.publication)
        for subscription in tagged.matching:
            queue = self._queues[subscription]
            if not queue and subscription in self._ready:
                self._turns.append(subscription)
            queue.append(tagged)

    def make_ready(self, subscription: Subscription) -> None:
        """Turn the wait queue of a subscription into a ready queue."""
        if subscription not in self._ready and self._queues[subscription]:
            self._turns.append(subscription)
        self._ready.add(subscription)

    def take(self) -> object | None:
        """Remove and return the next message to send, or None. No publication is returned twice."""
        while self._turns and not self.control:
            subscription = self._turns.popleft()
            queue = self._queues[subscription]
            while queue:
                tagged = queue.popleft()
                if tagged.publication in self._unsent:
                    self._unsent.remove(tagged.publication)
                    if queue:
                        self._turns.append(subscription)
                    return tagged
        return super().take()


class ReorderBuffer:
    """Merges one publisher's publications from several paths. The result is ordered if each path is."""

    def __init__(self, paths: Sequence[str]) -> None:
        self._queues: dict[str, deque[Publication]] = {path: deque() for path in paths}
        self._idle: set[str] = set()

    def add(self, path: str, publication: Publication | None) -> Iterator[Publication]:
        """Take a publication from a path, or None for its idle signal, and yield what can now be delivered."""
        if publication is None:
            self._idle.add(path)
        else:
            self._queues[path].append(publication)
        while any(self._queues.values()) and all(queue or name in self._idle for name, queue in self._queues.items()):
            yield min(filter(None, self._queues.values()), key=lambda queue: queue[0].sequence).popleft()
