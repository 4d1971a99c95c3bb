"""A cooperative scheduler: processes are greenlets, and one at a time runs until its next Kafka call."""

import random
from collections.abc import Callable
from typing import Protocol

from greenlet import getcurrent, greenlet


class Alive(Protocol):
    """A process that the scheduler can run."""

    run: greenlet | None


class Turns[P: Alive]:
    """The processes of a run. `alive` lists those that have started and not ended."""

    def __init__(self, rng: random.Random) -> None:
        self.alive: list[P] = []
        self.are_over = False
        """Whether processes have stopped yielding to each other."""
        self._rng, self._hub = rng, getcurrent()
        self._favourite: P | None = None

    def begin(self, process: P, life: Callable[[], None]) -> None:
        """Add a process, which starts when it is first scheduled."""
        process.run = greenlet(life)
        self.alive.append(process)

    def end(self, process: P) -> None:
        """Stop a process. Not even its `finally` blocks reach Kafka."""
        if process in self.alive:
            self.alive.remove(process)

    def let_others(self) -> None:
        """Yield to the scheduler. The running process calls this."""
        if not self.are_over:
            self._hub.switch()

    def go_on(self, change: float, stays: Callable[[P], bool] = lambda _: False) -> P | None:
        """Advance one process by one call, if any is alive.

        This is usually the previous process. With probability `change` it is a random one, unless `stays` holds for the
        previous one.
        """
        before = self._favourite
        if before is None or before not in self.alive or (self._rng.random() < change and not stays(before)):
            self._favourite = self._rng.choice(self.alive) if self.alive else None
        process = self._favourite
        if process is not None:
            assert process.run is not None
            process.run.switch()
            if process.run.dead:
                self.end(process)
        return process
