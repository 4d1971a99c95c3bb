"""Lets the owner of a Subscriber end the unlimited waits of its constructor: as a standby, or for a consumer group."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_condition: ContextVar[Callable[[], bool]] = ContextVar("is_cancelled", default=lambda: False)


@contextmanager
def cancelled_when(condition: Callable[[], bool]) -> Iterator[None]:
    """Makes such a wait in this block raise SubscriptionEnded once the condition holds."""
    token = _condition.set(condition)
    try:
        yield
    finally:
        _condition.reset(token)


def is_cancelled() -> bool:
    """Returns whether the current wait should end."""
    return _condition.get()()
