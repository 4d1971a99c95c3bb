"""What the workers need from each peer's subscribers."""

from collections.abc import Iterator
from typing import Protocol


class PeerSubscriber(Protocol):
    """A subscriber of one of the peers."""

    dropped: int = 0
    """The number of events that were received but will not be delivered."""

    def prepare(self) -> None:
        """Performs the setup that must precede the first published event. Most peers need none."""
        return

    def open(self) -> None:
        """Starts reading at the first event."""

    def poll(self, timeout_s: float) -> Iterator[bytes]:
        """Waits up to `timeout_s` and yields payloads. An event counts as delivered when it is yielded."""

    def close(self) -> None:
        """Closes the connection."""
