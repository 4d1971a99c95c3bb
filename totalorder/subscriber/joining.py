"""Lets the owner of a Subscriber name the topics that start at its store's position, and not at its grant."""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

_topics: ContextVar[frozenset[str]] = ContextVar("joining_topics", default=frozenset())


@contextmanager
def joining_at_stored_position(topics: Collection[str]) -> Iterator[None]:
    """Gives a Subscriber that is constructed in this block every event of these topics after its store's position.

    The id need not have been subscribed to them. Pass them at every start: only the caller knows that they apply.
    """
    token = _topics.set(frozenset(topics))
    try:
        yield
    finally:
        _topics.reset(token)


def joining_topics() -> frozenset[str]:
    """Returns the topics of the current block."""
    return _topics.get()
