"""Restricts a Subscriber or Reader to one call at a time, from the process that created it."""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import ContextVar
from types import TracebackType

from totalorder.common.defects import defect_in
from totalorder.errors import Defect, Error, SettingsError
from totalorder.subscriber.monitoring.reporter import LOG


class Misused(Error):
    """A call was made during another call, or from a forked process."""


class Interrupted(Error):
    """An exception interrupted a call and may have left the state inconsistent."""


_handling: ContextVar[tuple["CallGuard", ...]] = ContextVar("handling", default=())


class _Here:
    """Caches the process id, because the system call in os.getpid() costs as much as delivering an event."""

    id = os.getpid()

    @classmethod
    def note(cls) -> None:
        """Refresh the id after a fork."""
        cls.id = os.getpid()


os.register_at_fork(after_in_child=_Here.note)


class CallGuard:
    """Admits one call at a time and records its failure, which every later call raises again.

    `kind` is the public name of the guarded class. `restart_hint` describes where a new instance resumes.
    """

    def __init__(self, kind: str, *, restart_hint: str) -> None:
        self._kind = kind
        self._restart_hint = restart_hint

        self.failure: Error | None = None
        self.explain: Callable[[BaseException], Error | None] = lambda _: None
        """Returns the cause of a call's failure, if it finds one, to raise in its place."""
        self.before_call: Callable[[], None] = lambda: None
        """The first step of every call but those of `attempt` and `borrow`."""
        self.logged: Error | None = None
        """The last failure that was logged."""
        self._spared: Error | None = None

        self._vacancy = [None]
        """It is empty during a call. Taking its item is atomic, and much cheaper than taking a lock."""
        self._loan = threading.RLock()
        self._thread = self._owner = 0
        self._process = _Here.id

    @property
    def is_forked(self) -> bool:
        """Whether this is a copy inherited through a fork, whose connections and threads belong to the parent."""
        return self._process != _Here.id

    @contextmanager
    def owned(self) -> Iterator[None]:
        """Admit only the current thread during a block, even between its calls."""
        if self._owner:
            raise self._misused()
        self._owner = threading.get_ident()
        try:
            yield
        finally:
            self._owner = 0

    @property
    def is_elsewhere(self) -> bool:
        """Whether another thread is within `owned`."""
        return self._owner not in (0, threading.get_ident())

    def __enter__(self) -> None:
        if self._process != _Here.id or (self._owner and self.is_elsewhere):
            raise self._misused()
        try:
            self._vacancy.pop()
        except IndexError:
            self._enter_after_loan()
        self._thread = threading.get_ident()
        try:
            self.before_call()
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise

    def _enter_after_loan(self) -> None:
        with self._loan:
            try:
                self._vacancy.pop()
            except IndexError:
                raise self._misused() from None

    def borrow(self, step: Callable[[], None]) -> None:
        """Run a short step from any thread, unless a call is in progress. A call that begins meanwhile waits."""
        if self.is_forked:  # another thread may have held the lock
            return

        with self._loan:
            try:
                self._vacancy.pop()
            except IndexError:
                return

            try:
                step()
            except BaseException as error:
                if not isinstance(error, Error):
                    self._note(error)
                raise
            finally:
                self._vacancy.append(None)

    @property
    def is_last_thread(self) -> bool:
        """Whether this thread made the last call."""
        return self._thread == threading.get_ident()

    def check_process(self) -> None:
        """Raise Misused in a forked process."""
        if self.is_forked:
            raise self._misused()

    def is_free(self) -> bool:
        """Return whether a call would be admitted. A step that makes a single assignment needs no more than that."""
        return self.failure is None and self._process == _Here.id and self._vacancy != []

    def attempt[T](self, step: Callable[[], T]) -> T | None:
        """Run a step as `with` would, but without `before_call`. Return None instead if `with` would raise, or has."""
        if self.failure is not None or self._process != _Here.id or self._owner:
            return None
        try:
            self._vacancy.pop()
        except IndexError:
            return None
        try:
            self._thread = threading.get_ident()
            result = step()
        except BaseException as error:
            self.__exit__(type(error), error, None)
            raise
        self._vacancy.append(None)
        return result

    def _misused(self) -> Misused:
        if self.is_forked:
            return Misused(
                f"Call from a forked process: this {self._kind} belongs to process {self._process}, not process "
                f"{_Here.id}",
                remedy=f"Create the {self._kind} in the process that uses it",
            )
        here = self._thread == threading.get_ident()
        return Misused(
            f"Reentrant call: a signal handler called a {self._kind} during another call"
            if here
            else f"Concurrent calls: two threads called one {self._kind} at the same time",
            remedy=f"Use a {self._kind} from one thread. Only stop() and a Subscriber's sync() work from elsewhere",
        )

    def handling(self) -> AbstractContextManager[object]:
        """Mark a block that runs handlers or callbacks. Tasks, and threads with a copy of the context, inherit it."""
        return _handling.set((*_handling.get(), self))

    @property
    def is_handling(self) -> bool:
        """Whether the caller is within `handling`, so that delivery may be waiting for it."""
        return self in _handling.get()

    @contextmanager
    def sparing(self, kind: type[Error] = SettingsError) -> Iterator[None]:
        """Mark a part of a call that changes no state, so that this kind of error in it is not fatal."""
        try:
            yield
        except kind as error:
            self._spared = error
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if error is None:
            self._vacancy.append(None)
            return
        cause: Error | None = self.defect(error)
        try:
            if cause is None and self.failure is None:
                cause = self.explain(error)
        finally:
            self._vacancy.append(None)
            self._note(cause or error)
        if cause is not None:
            raise cause from error

    @contextmanager
    def reporting_defects(self) -> Iterator[None]:
        """Convert a failed internal assertion to a Defect, in code that runs outside the guard."""
        try:
            yield
        except AssertionError as error:
            if (defect := self.defect(error)) is None:
                raise
            raise defect from error

    def defect(self, error: BaseException) -> Defect | None:
        """Return the Defect to raise for a failed internal assertion, or None for any other error."""
        stopped = (
            f"No more events are delivered and no position is saved. Create a new {self._kind}: {self._restart_hint}"
        )
        return defect_in(error, stopped=stopped)

    def _note(self, error: BaseException) -> None:
        spared = self._spared
        self._spared = None
        if error is spared or isinstance(error, Misused):
            return

        if isinstance(error, Error):
            self.failure = error
            if LOG.hasHandlers():  # otherwise Python would print the log line on stderr next to the error
                LOG.error("a %s has stopped: %s", self._kind, error)
                self.logged = error
        else:
            # Fetched records or part of an acknowledgement may have been lost.
            self.failure = Interrupted(
                f"A call was interrupted by {type(error).__name__} and may have left the state inconsistent",
                remedy=f"Create a new {self._kind}: {self._restart_hint}. A signal handler may call stop(), but must "
                "not raise",
            )
