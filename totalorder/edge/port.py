"""The interface between a member and its gateway, which runs in a thread of its own."""

import threading
from collections.abc import Mapping
from typing import Protocol

from totalorder.edge.core.events import StoredEvent


class GatewayPort(Protocol):
    """What a member offers to its gateway. Any thread may call these methods."""

    @property
    def group(self) -> str:
        """The name of the group."""

    @property
    def member(self) -> str:
        """The name of this member."""

    def set_reachable(self, reachable: bool) -> None:
        """Say whether this member can reach Kafka. Only members that can are candidates. At first it cannot."""

    def elected(self) -> bool:
        """Return whether this member has the least name among the live candidates. Two members may both think so."""

    def read(self, vector: Mapping[int, int], limit: int = 500) -> list[StoredEvent]:
        """Return up to `limit` events beyond the vector, sorted by place, with at most about 1 MB of values.

        The list ends before the first event that the member has held for less than 2 s, and before any event that is
        known to be missing. It is empty once the member has stopped.
        """

    def uplinked(self) -> Mapping[int, int]:
        """Return the vector of the events that the group knows to be in Kafka."""

    def report_checkpoint(self, vector: Mapping[int, int]) -> None:
        """Report that Kafka has committed these events. The member passes this on, and journals may then trim them."""

    def report_status(self, status: Mapping[str, str | int | float | bool | None]) -> None:
        """Set what `totalorder edge status` shows about the uplink."""


class UplinkRunner(Protocol):
    """What `EdgeGroup(uplink=...)` accepts."""

    def run(self, port: GatewayPort, stop: threading.Event) -> None:
        """Act as a gateway candidate until `stop` is set. An exception ends the uplink but not the member."""
