"""The links between a subscriber and its sites. Each site has a thread for requests and one for its stream.

A call to an unreachable broker blocks for seconds, and must not delay the other sites. The threads only move data: all
decisions are made in the application's thread.
"""

import threading
import time
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing
from operator import attrgetter
from queue import SimpleQueue
from typing import Any

from totalorder.errors import BrokerUnavailable
from totalorder.kafka.factory import Client
from totalorder.sites.core.position import Cursor, Within
from totalorder.sites.federation import Federation, Site
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.ends import EndsPool, SiteEnds
from totalorder.sites.session.site_stream import (
    SiteStream,
    Update as Update,
)

SITE_BYTES = 8 << 20
"""The bytes of one site's events at which its follower stops reading, and at which the merge takes no more."""
_POLL_S = 0.2
_CLOSE_S = 5.0
"""How long `close` waits for the threads. One that is blocked on an unreachable site ends by itself later."""


class ThreadFollower:
    """The stream of one site, which runs `updates` in a thread. It buffers a bounded amount, and then stops reading."""

    def __init__(self, name: str, updates: Iterator[Update | None], capacity: int, news: threading.Event) -> None:
        self._updates, self._capacity, self._news = updates, capacity, news
        self._outbox: deque[tuple[Update, float] | BaseException] = deque()
        self._put = self._taken = 0.0
        """The shares of the outbox that all updates so far have taken. Each counter is written by one thread only."""
        self._room, self._is_closed = threading.Event(), False
        self.thread = threading.Thread(target=self._run, name=name, daemon=True)
        self.thread.start()

    def _run(self) -> None:
        try:
            with closing(self._updates):  # type: ignore[type-var]
                for update in self._updates:
                    if update is not None:
                        size, length = (sum(map(attrgetter(name), update.items)) for name in ("size", "length"))
                        share = max((length or 1) / self._capacity, size / SITE_BYTES)
                        self._put += share
                        self._outbox.append((update, share))
                        self._news.set()
                    while self._put - self._taken >= 1 and not self._is_closed:
                        self._room.wait(_POLL_S)
                        self._room.clear()
                    if self._is_closed:
                        return
        except BaseException as error:
            self._outbox.append(error)
            self._news.set()

    def take(self) -> Update | None:
        """Return the next update, or None. After the last one, it raises the error that ended the stream."""
        if not self._outbox:
            return None
        if isinstance(entry := self._outbox.popleft(), BaseException):
            raise entry
        self._taken += entry[1]
        self._room.set()
        return entry[0]

    def close(self) -> None:
        """End the stream."""
        self._is_closed = True
        self._room.set()


class _Requests:
    """Runs the requests to one site in order, and reconnects after an outage."""

    def __init__(self, site: Site, client: Client, news: threading.Event) -> None:
        self._site, self._client, self._news = site, client, news
        self.queue: SimpleQueue[tuple[Callable[[Any], Any], Future[Any]] | None] = SimpleQueue()
        self.thread = threading.Thread(target=self._run, name=f"totalorder-{site.name}-requests", daemon=True)
        self.thread.start()

    def _run(self) -> None:
        client: KafkaSiteClient | None = None
        while (next_request := self.queue.get()) is not None:
            request, result = next_request
            try:
                client = client or KafkaSiteClient(self._site, self._client)
                result.set_result(request(client))
            except BaseException as error:
                result.set_exception(error)
                if client is not None and isinstance(error, BrokerUnavailable):
                    client.close()
                    client = None
            self._news.set()
        if client is not None:
            client.close()


class KafkaLinks:
    """Connections to the sites of a federation, made when they are first used. No method blocks on a site.

    `live` and `max_buffered` are passed to each site's Reader. `now` returns a monotonic time in seconds.
    """

    def __init__(
        self, federation: Federation, *, client: Client = "kafka-python", live: bool = False, max_buffered: int = 1_000
    ) -> None:
        self._federation, self._client, self._live, self._max_buffered = federation, client, live, max_buffered
        self._news = threading.Event()
        self._requests: dict[str, _Requests] = {}
        self._followers: list[ThreadFollower] = []
        self._ends = {site.name: EndsPool(site, self._news.set) for site in federation.sites}
        self.now = time.monotonic

    def call[T](self, site: str, request: Callable[[KafkaSiteClient], T]) -> "Future[T]":
        """Start a request. Those to one site run in order."""
        if site not in self._requests:
            self._requests[site] = _Requests(self._federation.site(site), self._client, self._news)
        result: Future[T] = Future()
        self._requests[site].queue.put((request, result))
        return result

    def ends(self, site: str, topics: frozenset[str]) -> "Future[SiteEnds]":
        """Request the end offsets of these topics. It is retried while the site is unreachable. Safe in any thread."""
        return self._ends[site].request(topics) if site in self._ends else Future()  # the file may lack a sealed site

    def ends_outage(self, site: str) -> BrokerUnavailable | None:
        """Return why that request is being retried, if it is."""
        return self._ends[site].outage if site in self._ends else None

    def follow(
        self, site: str, log: str, topics: frozenset[str], g: int, within: Within | None, cursor: Cursor | None = None
    ) -> ThreadFollower:
        """Start a stream of the events after `g` of the stamps topic `log`. Without topics it has only a frontier.

        With `within`, the stream starts after that live event. It fails with HistoryLost if
        `cursor`, which has the delivered events, is from a lost history.
        """
        stream = SiteStream(self._federation.site(site), log, topics, self._client, self._live, self._max_buffered)
        updates = stream.events(g, within, cursor) if topics else stream.times()
        follower = ThreadFollower(f"totalorder-{site}-stream", updates, self._max_buffered, self._news)
        self._followers = [*(other for other in self._followers if other.thread.is_alive()), follower]
        return follower

    def wait(self, timeout_s: float) -> None:
        """Wait until a request has finished or a stream has an update, since the previous call."""
        self._news.wait(timeout_s)
        self._news.clear()

    def close(self) -> None:
        """Close all connections."""
        for follower in self._followers:
            follower.close()
        for requests in self._requests.values():
            requests.queue.put(None)
        for pool in self._ends.values():
            pool.close()
        deadline = time.monotonic() + _CLOSE_S
        for thread in (*(one.thread for one in self._requests.values()), *(one.thread for one in self._followers)):
            thread.join(max(0.0, deadline - time.monotonic()))
