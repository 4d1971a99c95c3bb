"""Lets the owner of a Subscriber end the unlimited waits of its constructor: as a standby, or for a consumer group."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar

_condition: ContextVar[Callable[[], bool]] = ContextVar("is_cancelled", default=lambda: False)


def cancelled_when(condition: Callable[[], bool]) -> AbstractContextManager[object]:
    """Makes such a wait in this block raise SubscriptionEnded once the condition holds."""
    return _condition.set(condition)


def is_cancelled() -> bool:
    """Returns whether the current wait should end."""
    return _condition.get()()
