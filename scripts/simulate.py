"""Runs many seeded simulations on all cores. Stops at the first failure and prints how to repeat it.

    make simulate SEEDS=10000 [FROM=0] [STEPS=600] [WITHOUT=fault,fault] [JOBS=2]

The exit code is 0 if all guarantees held, 1 if one was violated and 2 for a usage error.
"""

import argparse
import logging
import multiprocessing
import os
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "tests" / "support"))

from sim.run import STEPS, Case, Outcome, run, shrink
from sim.simulation import FAULTS

_REPORT_S = 10
_RUNS_EACH = 200
"""A worker is replaced after this many simulations, because anything still blocked at the end of one is never freed."""
_PROCESSES = multiprocessing.get_context("spawn")
"""A forked process would inherit its parent's signal handlers and held locks, and could hang."""


def main(arguments: list[str] | None = None) -> int:
    """Runs the simulations and returns the exit code."""
    options = _parsed(arguments)
    cases = [Case(seed, options.steps, options.without) for seed in range(options.first, options.first + options.seeds)]
    began = reported_at = time.monotonic()
    done: list[Outcome] = []
    with _outcomes(cases, options.jobs) as outcomes:
        for outcome in outcomes:
            done.append(outcome)
            if outcome.failure:
                break
            if time.monotonic() - reported_at >= _REPORT_S:
                reported_at = time.monotonic()
                print(_progress(done, len(cases), reported_at - began), flush=True)
    if done[-1].failure:
        return _fail(done[-1])
    print(_progress(done, len(cases), time.monotonic() - began))
    return 0


@contextmanager
def _outcomes(cases: list[Case], jobs: int) -> Iterator[Iterator[Outcome]]:
    """Yields an iterator over the outcomes. With one job, the simulations run in this process."""
    quiet = logging.ERROR  # The simulations fence subscribers and expire leases on purpose, so do not log that.
    if jobs == 1:
        logging.disable(quiet)
        try:
            yield map(run, cases)
        finally:
            logging.disable(logging.NOTSET)
        return
    with _PROCESSES.Pool(jobs, logging.disable, (quiet,), maxtasksperchild=_RUNS_EACH) as pool:
        yield pool.imap_unordered(run, cases)


def _parsed(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="make simulate", description="Faults that --without can disable: " + " ".join(FAULTS)
    )
    parser.add_argument("--from", dest="first", type=int, default=0, help="first seed")
    parser.add_argument("--seeds", type=int, default=1_000, help="number of seeds")
    parser.add_argument("--steps", type=int, default=STEPS, help="steps per simulation")
    parser.add_argument("--without", default="", help="comma-separated faults to disable")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="number of processes")
    options = parser.parse_args(arguments)
    options.without = tuple(name for name in options.without.split(",") if name)
    if unknown := set(options.without) - FAULTS.keys():
        parser.error(f"unknown faults: {', '.join(sorted(unknown))}; choose from {', '.join(FAULTS)}")
    if min(options.seeds, options.steps, options.jobs) < 1:
        parser.error("--seeds, --steps and --jobs must be at least 1")
    return options


def _progress(done: list[Outcome], of: int, seconds: float) -> str:
    delivered, lost, redelivered = (
        sum(getattr(outcome, name) for outcome in done) for name in ("delivered", "lost", "redelivered")
    )
    return (
        f"{len(done)} of {of} runs in {seconds:.0f} s: {delivered} deliveries, "
        f"{redelivered} redelivered, {lost} reported as lost; all guarantees held"
    )


def _fail(outcome: Outcome) -> int:
    print(f"seed {outcome.case.seed} fails:\n{outcome.failure}\nshrinking it to a smaller case", flush=True)
    smallest = shrink(outcome, lambda text: print(text, flush=True))
    print(f"{smallest.failure}\nRepeat it: {smallest.case.command}", flush=True)
    return 1


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    sys.exit(main())
