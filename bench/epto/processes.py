"""The dissemination rules of the paper (its algorithm 1) and of an edge group.

A ball is an array with one byte for each event of the run: 0 if the ball lacks the event, and otherwise its ttl plus
one. Merging balls is then one `maximum`, which is what makes 10,000 processes affordable.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

Ball = NDArray[np.uint8]
NEVER = np.iinfo(np.int16).max


class Process:
    """The state that both rules share. Only an observed process records its rounds.

    Attributes:
        times: The time of each round so far.
        arrived: For each event, the round in which the ordering component first saw it, or NEVER.
        stable: For each event, the round from which it may be delivered, or NEVER.
        copies: The number of events in all balls that the process sent, counting each ball once.
    """

    def __init__(self, events: int, ttl: int, *, observed: bool) -> None:
        self.observed = observed
        self.times: list[float] = []
        self.arrived = np.full(events if observed else 0, NEVER, np.int16)
        self.stable = self.arrived.copy()
        self.copies = 0
        self._events, self._ttl = events, ttl
        self._own: list[int] = []

    def join_after(self, events: int) -> None:
        """Notes how many events were broadcast before the process joined. The paper has no join point."""

    def broadcast(self, event: int) -> None:
        """Puts a new event into the next ball, with a ttl of 0."""
        self._own.append(event)

    def round(self, now: float, received: Sequence[Ball]) -> Ball | None:
        """Runs one round on the balls received since the last one, and returns the ball to send."""
        self.times.append(now)
        if not received and not self._own:
            return None
        ball = np.zeros(self._events, np.uint8)
        for other in received:
            np.maximum(ball, other, out=ball)
        if self._own:
            ball[self._own] = 1
            self._own = []
        return self._relay(ball, len(self.times) - 1)

    def _relay(self, ball: Ball, number: int) -> Ball | None:
        raise NotImplementedError


class PaperProcess(Process):
    """Relays an event whenever it arrives with a ttl below TTL. Its age is the largest ttl seen, plus rounds since."""

    def _relay(self, ball: Ball, number: int) -> Ball | None:
        present = ball > 0
        self.copies += int(np.count_nonzero(present))
        if self.observed:
            # Line 22 adds one to each ttl, so the byte is now the ttl itself. An event is stable when ttl > TTL.
            stable = number + self._ttl + 1 - ball.astype(np.int16)
            np.minimum(self.stable, stable, out=self.stable, where=present)
            np.minimum(self.arrived, number, out=self.arrived, where=present)
        # Every receiver ignores events whose ttl has reached TTL (line 13). That is done here, once for all of them.
        present &= ball < self._ttl
        ball += 1
        ball *= present
        return ball if present.any() else None


class EdgeProcess(Process):
    """Relays each event once, and counts its age in its own rounds. The edge group's repair is not simulated."""

    def __init__(self, events: int, ttl: int, *, observed: bool) -> None:
        super().__init__(events, ttl, observed=observed)
        self._unseen = np.ones(events, np.uint8)

    def join_after(self, events: int) -> None:
        """Ignores earlier events. A real newcomer skips them or fetches them by repair, and relays none of those."""
        self._unseen[:events] = 0

    def _relay(self, ball: Ball, number: int) -> Ball | None:
        ball &= self._unseen
        self._unseen ^= ball
        new = int(np.count_nonzero(ball))
        self.copies += new
        if self.observed:
            self.arrived[ball > 0] = number
            self.stable[ball > 0] = number + self._ttl - 1  # A member counts the round of the arrival.
        return ball if new else None
