"""Measures a `submit` in one of two regions, with and without `wait_for_peer`, for docs/performance/README.md."""

import runpy
import tempfile
import time
from pathlib import Path
from statistics import median

DELAY_MS, WARM_UP, SUBMITS = 100, 5, 20
Regions = runpy.run_path(str(Path(__file__).parents[1] / "integration" / "test_service_through_a_seal.py"))["Regions"]


def submit_times_ms(*, wait_for_peer):
    with tempfile.TemporaryDirectory() as folder, Regions(Path(folder), DELAY_MS) as regions:
        regions.start_export("eu")
        regions.start_export("us")
        regions.start_service("eu", wait_for_peer=wait_for_peer)

        times_ms = []
        for amount in range(WARM_UP + SUBMITS):
            began_s = time.monotonic()
            regions.pay("eu", amount)
            times_ms.append((time.monotonic() - began_s) * 1000)
        return times_ms[WARM_UP:]


if __name__ == "__main__":
    for wait_for_peer in (True, False):
        times_ms = submit_times_ms(wait_for_peer=wait_for_peer)
        spread = f"{min(times_ms):.0f} to {max(times_ms):.0f}"
        round_trips = median(times_ms) / (2 * DELAY_MS)
        print(f"{wait_for_peer=}: {median(times_ms):.0f} ms ({spread}), {round_trips:.2f} round trips")  # noqa: T201
