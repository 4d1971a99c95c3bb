"""`totalorder bench edge`: runs an edge group of real processes on loopback, for EpTO's figures 6 and 10.

Random members publish 50 evenly spaced events of 200 bytes a second. The group has default settings and drops 10% of
its datagrams. Latency runs from `publish` to the delivery at each member. Bytes are the payloads of all datagrams.
Every trial is checked for order, missing events and duplicates.
"""

from collections.abc import Sequence
from dataclasses import asdict

from totalorder.bench.edge import trials
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress

RATE = 50


def run(request: Request) -> Outcome:
    """Measures latency and traffic. Only a violated guarantee fails the command."""
    pick = request.size.pick
    sizes: Sequence[int] = pick(smoke=[3], quick=[32], full=[8, 32])
    warm_s, seconds = pick(smoke=(0.2, 1.2), quick=(3, 15), full=(3, 30))
    steady = []
    for members in sizes:
        progress(f"Running {members} members for {seconds:g} s")
        steady.append(trials.measure(members, RATE, warm_s, seconds))
    return Outcome(
        data={"steady": [asdict(row) for row in steady]},
        tables=[_steady(steady)],
        broken=[text for row in steady for text in row.violations],
    )


def _steady(results: Sequence[trials.Steady]) -> Table:
    formats = {
        "Latency p50 (ms)": "{0.p50_ms:,.1f}",
        "Latency p99 (ms)": "{0.p99_ms:,.1f}",
        "Deliveries": "{0.deliveries:,}",
        "Late": "{0.late:,}",
        "Missing": "{0.missing:,}",
        "Bytes sent per delivery": "{0.bytes_per_delivery:,.0f}",
        "Cores, all members": "{0.cores:.2f}",
        "Cores, rest of the machine": "{0.other_cores:.2f}",
        "Load average": "{0.load_average:.1f}",
    }
    return Table(
        title=f"{RATE} events/s of {trials.VALUE_BYTES} bytes; with {trials.LOSS:.0%} of packets lost",
        columns=["", *(f"{result.members} members" for result in results)],
        rows=[[name, *(cell.format(result) for result in results)] for name, cell in formats.items()],
    )
