"""`Run`: what a State needs of the loop that calls the handlers."""

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable
from typing import Any, NoReturn, TypeVar

from sqlalchemy import Connection

from totalorder.errors import Error
from totalorder.service.handlers import Handler
from totalorder.service.rows.models import Models
from totalorder.service.rows.tables import Table
from totalorder.service.rows.workspace import Rows, Workspace
from totalorder.subscriber.event import Event

T = TypeVar("T")


class Interrupt(BaseException):
    """Ends a handler's call early. `except Exception` does not catch it, and catching it anyway changes nothing."""


class Run(ABC):
    """One attempt at some events.

    Attributes:
        failure: The error that has ended the attempt, and that the handler must not see.
        is_dry: Whether the call only serves to find the rows that the handler needs.
        dry_counts: How many numbers the dry runs of this round have taken from each counter.
        misses: The rows that handlers have needed, and that were not loaded.
        first_id: The value of `next_id` before its first call.
    """

    def __init__(self, workspace: Workspace, models: Models, counters: Table, first_id: int = 0) -> None:
        self.workspace = workspace
        self.models = models
        self.counter_table = counters
        self.first_id = first_id
        self.failure: Exception | None = None
        self.is_dry = False
        self.dry_counts: Counter[str] = Counter()
        self.misses: list[tuple[Rows, Any]] = []

    def interrupt(self, error: Exception | None = None) -> NoReturn:
        """End the call, because it is dry or because the attempt has failed."""
        self.failure = self.failure or error
        raise Interrupt

    def guarded(self, work: Callable[[], T]) -> T:
        """Keep the database's errors from the handler. If it caught one, its result would depend on an outage."""
        try:
            return work()
        except Error:
            raise
        except Exception as error:
            self.interrupt(error)

    @abstractmethod
    def event(self) -> Event:
        """Return the current event."""

    @abstractmethod
    def time_ms(self) -> int:
        """Return its timestamp."""

    @abstractmethod
    def rules(self) -> int:
        """See State."""

    def is_old(self) -> bool:
        """Return whether 0.11.0 may have applied the event, which must then have the same outcome."""
        return False

    @abstractmethod
    def check_timer(self, name: str, key: bytes) -> None:
        """Raise an error unless a timer with this key could fire."""

    @abstractmethod
    def check_output(self, topic: str) -> Handler | None:
        """Raise an error unless the service may publish to this topic. Returns its own handler of that topic."""

    @abstractmethod
    def connection(self) -> Connection:
        """Return the EventConnection."""

    def need_session(self, why: str) -> NoReturn:
        """End the call, so that the handler runs again on a Session."""
        raise NotImplementedError(why)

    def need_savepoints(self) -> None:
        """Fail the attempt, so that the handler runs again with savepoints."""
        raise NotImplementedError
