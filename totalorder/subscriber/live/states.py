"""The states of a live session, which decide whether it waits for the slice log or for the stamps."""

import math
from collections.abc import Callable
from enum import IntEnum, auto
from typing import NamedTuple

_BACKLOG = 5
"""Stamps for this many times the events that the buffers hold are a backlog."""


class LiveState(IntEnum):
    """What a session is doing. It waits for the slice log when LIVE or CATCHING_UP, and otherwise for the stamps."""

    CLOSED = auto()
    """The slice log is not being read: no batch has shown where to start, or delivery is paused."""
    LOCATING = auto()
    """The log is being read, but no batch has been found in it."""
    CATCHING_UP = auto()
    """The stamps have covered slices that have not been read yet."""
    HELD = auto()
    """Only the stamps can deliver the next event, because of an Obstacle."""
    BACKLOG = auto()
    """Many events have their stamps. Delivering by those costs less than ordering and then confirming them."""
    STAMPS_FIRST = auto()
    """The last event's stamp came before its slice."""
    LIVE = auto()
    """Events are delivered from the slice log, and the stamps are read only to confirm them."""


class Signal(IntEnum):
    """What the session has noticed. One of the first five describes the live side at the start of each poll."""

    STOPPED = auto()
    BLOCKED = auto()
    UNLOCATED = auto()
    OVERTAKEN = auto()
    FOLLOWING = auto()
    LIVE_DELIVERY = auto()
    STAMPED_DELIVERY = auto()
    MANY_STAMPS = auto()
    FEW_STAMPS = auto()


class Transition(NamedTuple):
    """The next state. It applies only once `after_s` have passed since the last transition."""

    state: LiveState
    after_s: float = 0.0


_USUAL = {
    Signal.STOPPED: Transition(LiveState.CLOSED),
    Signal.BLOCKED: Transition(LiveState.HELD),
    Signal.UNLOCATED: Transition(LiveState.LOCATING),
    Signal.OVERTAKEN: Transition(LiveState.CATCHING_UP),
    Signal.FOLLOWING: Transition(LiveState.LIVE),
    Signal.STAMPED_DELIVERY: Transition(LiveState.STAMPS_FIRST),
    Signal.MANY_STAMPS: Transition(LiveState.BACKLOG),
}
TRANSITIONS: dict[LiveState, dict[Signal, Transition]] = {
    LiveState.CLOSED: _USUAL,
    LiveState.LOCATING: _USUAL,
    LiveState.CATCHING_UP: _USUAL,
    LiveState.HELD: _USUAL,
    LiveState.LIVE: _USUAL,
    LiveState.STAMPS_FIRST: {
        **_USUAL,
        Signal.FOLLOWING: Transition(LiveState.LIVE, after_s=1.0),
        Signal.LIVE_DELIVERY: Transition(LiveState.LIVE),
    },
    LiveState.BACKLOG: {
        Signal.MANY_STAMPS: Transition(LiveState.BACKLOG),
        Signal.FEW_STAMPS: Transition(LiveState.STAMPS_FIRST, after_s=0.05),
    },
}
"""A signal that is not listed for a state changes nothing."""


class SessionState:
    """The current state, which changes only by TRANSITIONS. `clock` returns seconds."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self.current = LiveState.CLOSED
        self._since = -math.inf

    def signal(self, signal: Signal) -> None:
        """Make the transition for a signal, if there is one."""
        transition = TRANSITIONS[self.current].get(signal)
        if transition is not None and (now := self._clock()) >= self._since + transition.after_s:
            self.current = transition.state
            self._since = now

    def weigh(self, stamped: int, buffered: int) -> None:
        """Compare the number of undelivered events that have stamps with the number that the buffers hold."""
        if stamped > _BACKLOG * buffered:
            self.signal(Signal.MANY_STAMPS)
        elif stamped <= buffered:
            self.signal(Signal.FEW_STAMPS)
