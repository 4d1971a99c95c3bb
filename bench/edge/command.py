"""`totalorder bench edge`: compares an edge group of real processes on loopback with NATS.

Random members publish 50 evenly spaced events of 200 bytes a second. The group has default settings and drops 10% of
its datagrams. NATS has one JetStream stream on disk and ordered consumers. It has no loss and does not sync each event,
and its server's CPU time is excluded. Latency runs from `publish` to the delivery at each member. Bytes are payloads in
both directions. Every trial is checked for order, missing events and duplicates.
"""

from collections.abc import Sequence
from dataclasses import asdict

from totalorder.bench.edge import trials
from totalorder.bench.harness.outcome import Outcome, Request, Table, progress

RATE = 50
_MEMORY_MEMBERS, _MEMORY_RATE = 3, 200


def run(request: Request) -> Outcome:
    """Measures latency, traffic, the pause after a kill, and memory. Only a violated guarantee fails the command."""
    pick = request.size.pick
    sizes: Sequence[int] = pick(smoke=[3], quick=[32], full=[8, 32])
    warm_s, seconds = pick(smoke=(0.2, 1.2), quick=(3, 15), full=(3, 30))
    steady = []
    for members in sizes:
        progress(f"Running {members} members, then {members} NATS clients, for {seconds:g} s each")
        steady += [trial(members, RATE, warm_s, seconds) for trial in (trials.edge_steady, trials.nats_steady)]
    # Members drop a silent peer after 3 s, so a window of 4 s includes that moment.
    window_s, count = pick(smoke=(0.4, 1), quick=(4, 2), full=(4, 5))
    progress(f"Killing {count} of {sizes[-1]} members")
    kills = trials.kills(sizes[-1], RATE, warm_s, window_s, count)
    tenth_s = pick(smoke=0.05, quick=3, full=10)
    progress(f"Following memory for {10 * tenth_s:g} s")
    memory = trials.memory(_MEMORY_MEMBERS, _MEMORY_RATE, tenth_s)
    return Outcome(
        data={"steady": [asdict(row) for row in steady], "kills": asdict(kills), "memory": asdict(memory)},
        tables=[_steady(steady), _kills(kills), _memory(memory)],
        broken=[text for row in steady for text in row.violations] + [*kills.violations, *memory.violations],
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
        title=f"{RATE} events/s of {trials.VALUE_BYTES} bytes; only the edge group loses {trials.LOSS:.0%} of packets",
        columns=["", *(f"{result.system}, {result.members}" for result in results)],
        rows=[[name, *(cell.format(result) for result in results)] for name, cell in formats.items()],
    )


def _kills(kills: trials.Kills) -> Table:
    windows = {"Window without a kill": kills.without_ms, "Window with a kill": kills.with_ms}
    return Table(
        title=f"Longest pause at any of {kills.members} members (ms); "
        f"the rest of the machine used {kills.other_cores:.2f} cores",
        columns=["", *(f"Trial {number + 1}" for number in range(len(kills.with_ms)))],
        rows=[[name, *(f"{gap:,.0f}" for gap in gaps)] for name, gaps in windows.items()],
    )


def _memory(memory: trials.MemberMemory) -> Table:
    tenths = (1, 2, 5, 10)
    return Table(
        title=f"Memory of the largest of {memory.members} members",
        columns=["Events so far", *(f"{memory.events * tenth // 10:,}" for tenth in tenths)],
        rows=[["Resident (MB)", *(f"{memory.resident_mb[tenth - 1]:.1f}" for tenth in tenths)]],
    )
