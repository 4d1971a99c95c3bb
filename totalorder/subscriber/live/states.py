"""The states of a live session, which decide whether it waits for the slice log or for the stamps."""

import math
from enum import Enum, auto

_STAMPS_FIRST_S, _BACKLOG_S = 1.0, 0.05
"""How long these two states last after their cause."""
_BACKLOG = 5
"""Stamps for this many times the events that the buffers hold are a backlog."""


class State(Enum):
    """What a session is doing. It waits for the slice log when LIVE or CATCHING_UP, and otherwise for the stamps."""

    CLOSED = auto()
    """The slice log is not being read: no batch has shown where to start, or delivery is paused."""
    LOCATING = auto()
    """The log is being read, but no batch has been found in it."""
    CATCHING_UP = auto()
    """The stamps have covered slices that have not been read yet."""
    HELD = auto()
    """Only the stamps can deliver the next event, because of a request, a removed record or `max_unconfirmed`."""
    BACKLOG = auto()
    """Many events have their stamps. Delivering by those costs less than ordering and then confirming them."""
    STAMPS_FIRST = auto()
    """The last event's stamp came before its slice."""
    LIVE = auto()
    """Events are delivered from the slice log, and the stamps are read only to confirm them."""


class Lead:
    """Moves between LIVE, STAMPS_FIRST and BACKLOG, the states in which either side could deliver."""

    def __init__(self) -> None:
        self._state, self._until = State.LIVE, -math.inf

    def state(self, now: float) -> State:
        """Return the current state."""
        return State.LIVE if self._state is State.STAMPS_FIRST and now >= self._until else self._state

    def delivered_live(self) -> None:
        """Note a delivery from the slice log."""
        if self._state is State.STAMPS_FIRST:
            self._state = State.LIVE

    def delivered_stamped(self, now: float) -> None:
        """Note a delivery by a stamp."""
        if self._state is not State.BACKLOG:
            self._state, self._until = State.STAMPS_FIRST, now + _STAMPS_FIRST_S

    def weigh(self, now: float, stamped: int, buffered: int) -> None:
        """Compare the number of undelivered events that have stamps with the number that the buffers hold."""
        if stamped > _BACKLOG * buffered:
            self._state, self._until = State.BACKLOG, now + _BACKLOG_S
        elif self._state is State.BACKLOG and stamped <= buffered and now >= self._until:
            self._state, self._until = State.STAMPS_FIRST, now + _STAMPS_FIRST_S
