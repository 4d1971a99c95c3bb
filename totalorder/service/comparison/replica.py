"""A replica's side of a comparison."""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from totalorder.service.settings import Settings
from totalorder.service.worker.database import Database
from totalorder.service.worker.publisher import Publisher


class Comparer:
    """Responds to the `compare` messages of one worker."""

    def __init__(self, settings: Settings, database: Database, publisher: Publisher) -> None:
        self._settings = settings
        self._database = database
        self._publisher = publisher

    @contextmanager
    def at(self, message: Mapping[str, Any], timestamp_ms: int) -> Iterator[None]:
        """Open a snapshot, and hash it in the background if the block, which commits the position, succeeds."""
        yield

    def close(self) -> None:
        """Cancel a running scan."""
