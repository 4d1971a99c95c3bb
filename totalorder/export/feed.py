"""`Feed`: the interface between an export's loop and the subscription that it copies."""

from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager
from typing import Any, Protocol

from totalorder.errors import Error
from totalorder.export.settings import ExportSettings
from totalorder.settings.control_keys import read_keys
from totalorder.subscriber import Event, Lost, Subscriber

BATCH_EVENTS = 2_000
SAVED = "saved"
Batch = Iterable[Event | Lost]


class Restart(Error):
    """The feed has changed where it starts, and must be opened again."""


class Feed(Protocol):
    """Gives batches, and saves its position in the ordered topic's transactions."""

    @property
    def stands_by(self) -> bool:
        """Whether the next `open` waits for its turn."""

    @property
    def status(self) -> str:
        """The health of the open feed."""

    def prepare(self) -> None:
        """Checks the sources and the topic, without disturbing a running export."""

    def open(self) -> AbstractContextManager[Subscriber[Any]]:
        """Takes over the id and the topic. The end of the block discards whatever is not committed."""

    def poll(self, timeout_s: float) -> Iterator[Batch]:
        """Yields the batches up to the next point at which it can commit. Write each before taking the next."""

    def commit(self) -> None:
        """Commits what was written. After an error, it commits as much as leaves the topic consistent."""


def subscriber_options(settings: ExportSettings) -> dict[str, Any]:
    """Returns the arguments of Subscriber that all feeds share."""
    options = {
        "id": settings.id,
        "receipts": settings.receipts,
        "start_timeout_s": settings.start_timeout_s,
        "max_buffered": BATCH_EVENTS,
    }
    if settings.federation is not None:
        return options
    key = read_keys(settings.control_key_file)[0] if settings.control_key_file else None
    return options | {"lease_s": 0, "control_key": key}  # with a lease, the events after its expiry would be missing
