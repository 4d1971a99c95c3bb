"""Lets the owner of a Subscriber name the topics that start at its store's position, and not at its grant.

A store's row also advances without an event, when delivery passes a grant. A subscriber that lacks a topic would so
move the row past that topic's events. The owner must therefore follow two rules:

- After it has committed the event that adds a topic, it closes the subscriber without polling or resting. A subscriber
  from this block does not advance the row while it closes.
- If another process may commit such an event during the start, as when this one is a standby, it passes `verify`.
"""

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import NamedTuple


class Joining(NamedTuple):
    """The arguments of `joining_at_stored_position`."""

    topics: frozenset[str] = frozenset()
    verify: Callable[[], object] = lambda: None


_joining: ContextVar[Joining] = ContextVar("joining")


def joining_at_stored_position(
    topics: Collection[str], verify: Callable[[], object] = lambda: None
) -> AbstractContextManager[object]:
    """Gives a Subscriber that is constructed in this block every event of these topics after its store's position.

    The id need not have been subscribed to them. Pass them at every start: only the caller knows that they apply.

    Args:
        topics: Some or all of the Subscriber's topics.
        verify: Called once no previous process can commit, and before the row advances. An error ends the start.
    """
    return _joining.set(Joining(frozenset(topics), verify))


def current_joining() -> Joining:
    """Returns the arguments of the current block. Outside one, there are no topics."""
    return _joining.get(Joining())
