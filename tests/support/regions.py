"""Runs the benchmark's bank in several regions under load, through growth and failures. Run it with `make regions`.

The surviving databases must equal an independent replay. No read after `sync()` may be stale, and no outcome may
change, outside the limits that docs/guides/sites.md states.
"""

import argparse
import signal
from contextlib import ExitStack
from pathlib import Path
from tempfile import mkdtemp

from bank_regions.trial import Trial


def run_two(logs):
    """The short form, without standbys. Returns the number of payments and responses of each kind."""
    with ExitStack() as stack:
        trial = Trial(stack, logs, ("eu", "us"), replicas=1, responses=3)
        trial.start_one_domain()
        trial.grow_from_one_domain("us")
        trial.kill_export("eu")
        trial.compare()

        trial.clients.start()
        trial.cut_off_and_destroy("us")
        return trial.compare()


def run_three(logs, responses=10):
    """Each export and each bank has a standby. Returns the number of payments and responses of each kind."""
    with ExitStack() as stack:
        trial = Trial(stack, logs, ("eu", "us", "ap"), replicas=2, responses=responses)
        trial.start_one_domain()
        trial.grow_from_one_domain("us")
        trial.add_region("ap")
        trial.kill_export("us")
        trial.kill_bank("eu")
        trial.kill_job("ap")
        trial.cut_off_and_rejoin("ap")
        trial.destroy_and_seal("us")
        trial.remove("us", is_lost=True)
        trial.compare()

        trial.clients.start()
        trial.remove("ap", is_lost=False)
        return trial.compare()


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--sites", type=int, choices=(2, 3), default=3, help="2 runs the short form")
    parser.add_argument("--responses", type=int, default=10, help="with 3 sites: of each client after each step")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The banks would outlive this process.
    logs = Path(mkdtemp(prefix="totalorder-regions-"))
    print(f"Logs and databases: {logs}", flush=True)  # noqa: T201
    if options.sites == 2:
        run_two(logs)
    else:
        run_three(logs, options.responses)


if __name__ == "__main__":
    main()
