"""Runs the lives of consecutive seeds until the time is up. A failure is shrunk and printed as a command."""
# ruff: noqa: T201

import argparse
import faulthandler
import logging
import sys
import time
import traceback
from collections.abc import Callable, Collection, Sequence
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).resolve().parents[1])

import pytest

from service_life.domain import LifeDomain
from service_life.life import Life
from service_life.plan import Service, Step, draw, has_replicas
from service_life.replicas import Replicas
from totalorder.sequencer.wire import invariants

_MEMORY = Path("/dev/shm")
_AUDITED = (0, 3, 10)
"""The seeds out of every 20 whose lives must pass the audits."""
_SHRINK_S, _HANG_S = 20.0, 600.0


class Failure(NamedTuple):
    """A life that failed. `without` has the indexes of the steps that were left out."""

    seed: int
    without: frozenset[int]
    error: Exception
    lines: list[str]

    @property
    def kind(self) -> str:
        """The error without its details."""
        return f"{type(self.error).__name__}: {str(self.error).partition(':')[0].lstrip('0123456789')[:20]}"

    def __str__(self) -> str:
        without = f" WITHOUT={','.join(map(str, sorted(self.without)))}" if self.without else ""
        command = f"make simulate-lives SEED={self.seed}{without}"
        return "\n".join([*self.lines, f"{type(self.error).__name__}: {self.error}", f"To reproduce it: {command}"])


def live(seed: int, service: Service, steps: Sequence[Step], *, audits: bool, log: Callable[[str], object]) -> None:
    """Run one life. Raises Violation, or an error that the product must not raise."""
    with (
        pytest.MonkeyPatch.context() as monkeypatch,
        TemporaryDirectory(prefix="life", dir=_MEMORY if _MEMORY.is_dir() else None) as folder,
    ):
        kind = Replicas if has_replicas(seed) else Life
        life = kind(LifeDomain(monkeypatch, seed, service, Path(folder)), service, log)
        log(str(service))
        for step in steps:
            log(str(step))
            life.take(step)
        life.finish(audits=audits)


def attempt(seed: int, without: Collection[int] = ()) -> Failure | None:
    """Run the life of a seed."""
    (service, steps), lines = draw(seed), []
    steps = [step for at, step in enumerate(steps) if at not in without]
    try:
        live(seed, service, steps, audits=seed % 20 in _AUDITED, log=lines.append)
    except Exception as error:
        return Failure(seed, frozenset(without), error, lines)
    return None


def shrunk(failure: Failure) -> Failure:
    """Leave out each step that the failure does not need."""
    deadline = time.monotonic() + _SHRINK_S
    for at in reversed(range(len(draw(failure.seed)[1]))):
        if time.monotonic() > deadline:
            break
        shorter = attempt(failure.seed, failure.without | {at})
        if shorter is not None and shorter.kind == failure.kind:
            failure = shorter
    return failure


def _reproduce(seed: int, without: Collection[int]) -> int:
    """The order of threads is not seeded, so a failure can need several attempts."""
    for _ in range(20):
        if (failure := attempt(seed, without)) is not None:
            traceback.print_exception(failure.error)
            print(failure)
            return 1
    print(f"Seed {seed} passed 20 times.")
    return 0


def _search(first: int, seconds: float) -> int:
    deadline, kinds, failed = time.monotonic() + seconds, set(), 0
    for seed in count(first):
        faulthandler.dump_traceback_later(_HANG_S, exit=True)
        if seed % 50 == 0:
            print(f"Seed {seed} …", flush=True)
        if (failure := attempt(seed)) is not None:
            failed += 1
            is_new = failure.kind not in kinds
            kinds.add(failure.kind)
            print(f"\n{shrunk(failure)}\n" if is_new else f"Seed {seed} fails too: {failure.error}", flush=True)
        if time.monotonic() > deadline:
            break
    print(f"Seeds {first} to {seed}: {failed} failed.")
    return 1 if failed else 0


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--from", dest="first", type=int, default=0, help="the first seed")
    parser.add_argument("--seconds", type=float, default=60.0, help="the time limit")
    parser.add_argument("--seed", type=int, help="reproduce the failure of this seed")
    parser.add_argument("--without", default="", help="with --seed: the indexes of steps to leave out, as in 0,3")
    arguments = parser.parse_args()

    logging.getLogger("totalorder").addHandler(logging.NullHandler())
    with invariants.checking(7):
        if arguments.seed is None:
            return _search(arguments.first, arguments.seconds)
        return _reproduce(arguments.seed, {int(at) for at in arguments.without.split(",") if at})


if __name__ == "__main__":
    sys.exit(main())
