"""Runs the seeded simulation of relays: `python tests/support/simulate_relays.py [RUNS [FIRST_SEED]]`.

Odd seeds have live relays and clients.
"""

import sys
import time
from collections import Counter

from relay_mesh.checker import Violation
from relay_mesh.simulation import run_with_faults


def main(runs=1000, first_seed=0):
    total, failures, started = Counter(), 0, time.process_time()
    for seed in range(first_seed, first_seed + runs):
        try:
            total += run_with_faults(seed, live=seed % 2 == 1)
        except Violation as violation:
            failures += 1
            sys.stdout.write(f"seed {seed}: {violation}\n")
    sys.stdout.writelines(f"{count:10,}  {name}\n" for name, count in sorted(total.items()))
    sys.stdout.write(f"{runs:,} runs, {failures} failed, {(time.process_time() - started) / runs:.3f} CPU s a run\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
