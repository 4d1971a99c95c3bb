"""What an overlay node needs from its surroundings."""

from typing import Protocol

from totalorder.relay.overlay.messages import Message


class Host(Protocol):
    """Carries out a node's decisions. No method may wait, or call the node before it returns."""

    def send(self, address: str, message: Message) -> None:
        """Sends a message. Messages to one address arrive in order, but any of them may be lost."""

    def has_room(self, address: str) -> bool:
        """Returns whether a link can take another span. After False, the host calls `link_drained` once it can."""

    def start_reading(self, tree: str, after: int | None) -> None:
        """Starts reading a tree from Kafka after a position, or from shortly before the present if that is None.

        The host retries after errors until `stop_reading`.
        """

    def stop_reading(self, tree: str) -> None:
        """Stops reading a tree from Kafka."""

    def report(self, event: str, **fields: object) -> None:
        """Logs a change of the overlay."""
