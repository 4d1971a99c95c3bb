"""`Hold`: for how long a worker has been at an event that it cannot apply, and why."""

import time
from collections.abc import Callable
from typing import Literal

from totalorder.service.batches.waits import MustWait, NeedsRelease
from totalorder.service.rows.catalog import SchemaBehind
from totalorder.subscriber.event import Event, event_label
from totalorder.subscriber.in_memory import ServiceClients

_HOLD_S = 15.0


class Hold:
    """It outlasts the worker's subscribers. The applier's thread writes it, and any thread reads it.

    Attributes:
        description: What any caller may learn of the hold.
        detail: The same for an operator, with the event.
        raised: The handler's error, if a test wants it raised in the calls that wait. `interrupt` ends those.
    """

    def __init__(self, clients: ServiceClients, interrupt: Callable[[BaseException], None]) -> None:
        self._clients = clients
        self._interrupt = interrupt
        self.state: Literal["held", "waiting"] = "held"
        self.description = ""
        self.detail = ""
        self.raised: BaseException | None = None

        self._location: object = None
        self._since = 0.0
        self._until = 0.0
        """When the hold counts as over without a further failure, because another worker may have passed the event."""

    def note(self, event: Event, error: Exception) -> None:
        """Note a failure at an event."""
        location = event.kafka_topic, event.partition, event.offset
        if location != self._location:
            self._since = time.monotonic()
        self._location = location
        self._until = time.monotonic() + _HOLD_S

        self.state = "waiting" if isinstance(error, NeedsRelease) else "held"
        if isinstance(error, MustWait | SchemaBehind):
            self.description = f"The replica is held: {error}"
            self.detail = f"At {event_label(event)}: {error.what}"
        else:
            self.description = "The replica is held by an error. The service's log has the cause"
            self.detail = f"At {event_label(event)}: {type(error).__name__}"

    def note_bug(self, error: BaseException) -> None:
        """Note that a handler has raised an error."""
        self._clients.note_bug(error, self._raise)

    def _raise(self, error: BaseException) -> None:
        self.raised = error
        self._interrupt(error)

    def end(self) -> None:
        """Note a commit, or the end of the worker."""
        self._location = None
        self._until = 0.0
        if self.raised is not None:
            self.raised = None
            self._clients.note_bug(None, self._raise)

    def age_s(self) -> float:
        """Return 0 unless the worker is held."""
        now = time.monotonic()
        return now - self._since if now < self._until else 0.0
