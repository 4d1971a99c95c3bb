"""The interface between a subscriber and its sites. No method of `Links` or `Follower` blocks on a site."""

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from datetime import datetime
from typing import Literal, NamedTuple, Protocol, TypeVar

from totalorder.kafka.transport import Transport
from totalorder.sequencer.wire.stamps_codec import WireRecord
from totalorder.sites.core.merge import Item
from totalorder.sites.core.position import Within

T = TypeVar("T")
SITE_BYTES = 8 << 20
"""The bytes of one site's events at which its follower stops reading, and at which the merge takes no more."""


class Update(NamedTuple):
    """The next items of a site's stream, with the arguments of `Lane.add`."""

    items: Sequence[Item]
    frontier_ms: int
    g: int


class Follower(Protocol):
    """The stream of one site. It buffers a bounded amount, and then stops reading."""

    def take(self) -> Update | None:
        """Return the next update, or None. After the last one, it raises the error that ended the stream."""
        ...

    def close(self) -> None:
        """End the stream."""
        ...


class SiteClient(Protocol):
    """Requests to one site. Each may raise BrokerUnavailable, and may then be repeated."""

    transport: Transport
    """The site's Kafka client, with which dead letters are written."""

    def membership(self) -> tuple[str, list[bytes | None]]:
        """Return the id of the stamps topic, and all records of the membership topic."""
        ...

    def locate(self, topics: frozenset[str], start: datetime | Literal["earliest", "now"]) -> int:
        """Return the g after which the site's events follow `start`."""
        ...

    def stamp_of(self, log: str, g: int, event: Within) -> int:
        """Return the g of a live event that follows `g`. Raises SequencerUnavailable if it is not stamped soon."""
        ...

    def newest_ms(self) -> int:
        """Return the time of the site's newest slice."""
        ...

    def read(self, subscriber: str, prefix: bytes) -> dict[bytes, bytes]:
        """Return the current records under a key prefix, from the id's partition of the positions topic."""
        ...

    def write(self, subscriber: str, key: bytes, value: bytes | None) -> None:
        """Write a record to that partition."""
        ...

    def send_receipts(self, subscriber: str, records: Iterable[WireRecord]) -> None:
        """Write to the id's partition of the receipts topic."""
        ...


class Links(Protocol):
    """Connections to the sites of a federation, made when they are first used."""

    def call(self, site: str, request: Callable[[SiteClient], T]) -> "Future[T]":
        """Start a request. Those to one site run in order."""
        ...

    def follow(self, site: str, log: str, topics: frozenset[str], g: int, within: Within | None) -> Follower:
        """Start a stream of the events after `g` of the stamps topic `log`. Without topics it has only a frontier.

        With `within`, the stream waits for that event's stamp and starts after it.
        """
        ...

    def wait(self, timeout_s: float) -> None:
        """Wait until a request has finished or a stream has an update, since the previous call."""
        ...

    def now(self) -> float:
        """Return a monotonic time in seconds."""
        ...

    def close(self) -> None:
        """Close all connections."""
        ...
