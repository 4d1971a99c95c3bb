"""`totalorder bench peers`: runs the same load and subscribers through several ways of ordering events.

The method and results are in docs/performance/peers.md.
"""

from collections.abc import Mapping
from importlib import import_module

from totalorder.bench.harness.nats_server import nats_server_program
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.peers.judge import Figures
from totalorder.bench.peers.load import CLOCKS_MS, PAYLOAD_BYTES, STALL_EVERY_S, STALL_S, TOPICS
from totalorder.bench.peers.trial import Peer, PeerResult, PeersPlan, measure
from totalorder.local.broker import LocalBroker

PEERS = (
    Peer(name="single-partition", label="one partition", kind="single", producers_changed="topic"),
    Peer(name="multi-topic", label="many topics", kind="plain"),
    Peer(name="merge-250ms", label="merge, 250 ms", kind="merge", wait_ms=250),
    Peer(name="merge-1000ms", label="merge, 1 s", kind="merge", wait_ms=1_000),
    Peer(name="nats-jetstream", label="NATS JetStream", kind="nats", producers_changed="client"),
    Peer(name="totalorder", label="totalorder", kind="totalorder"),
    Peer(name="totalorder-live", label="totalorder, live", kind="totalorder", live=True),
)


PLANS = {
    Size.SMOKE: PeersPlan(backlog=100, rate=50, warm_s=0, live_s=1, subsets=1),
    Size.QUICK: PeersPlan(backlog=4_000, rate=500, warm_s=2, live_s=6, subsets=4),
    Size.FULL: PeersPlan(backlog=20_000, rate=500, warm_s=10, live_s=20, subsets=4),
}


def run(request: Request) -> Outcome:
    """Runs each peer in turn, on one Kafka broker or on nats-server.

    Raises:
        EnvironmentProblem: nats-server is missing.
        ModuleNotFoundError: nats-py is missing.
    """
    nats_server_program()
    import_module("nats")
    plan = PLANS[request.size]
    # The smoke run skips the second merge, which runs the same code with a longer wait.
    peers = request.size.pick(smoke=PEERS[:3] + PEERS[4:], quick=PEERS, full=PEERS)
    progress("Starting a Kafka broker")
    with LocalBroker() as broker:
        found = {peer: measure(peer, plan, broker.bootstrap_servers) for peer in peers}
    return Outcome(data=_data(plan, found), tables=_tables(plan, found))


def _data(plan: PeersPlan, found: Mapping[Peer, PeerResult]) -> dict[str, object]:
    changed = {peer: {"producers_changed": peer.producers_changed or False} for peer in found}
    return {
        "live": {peer.name: {**each.live.as_json(with_delay=True), **changed[peer]} for peer, each in found.items()},
        "backlog": {
            peer.name: {**each.backlog.as_json(with_delay=False), **changed[peer]} for peer, each in found.items()
        },
        "stamping_s": next(each.stamping_s for peer, each in found.items() if peer.kind == "totalorder"),
        "load": {
            **vars(plan),
            "topics": TOPICS,
            "payload_bytes": PAYLOAD_BYTES,
            "clocks_ms": CLOCKS_MS,
            "stall_s": STALL_S,
            "stall_every_s": STALL_EVERY_S,
        },
    }


def _tables(plan: PeersPlan, found: Mapping[Peer, PeerResult]) -> list[Table]:
    live = [
        (peer.label, *_delays(each.live), *_cells(each.live), peer.producers_changed or "no")
        for peer, each in found.items()
    ]
    backlog = [(peer.label, *_cells(each.backlog)) for peer, each in found.items()]
    shared = ("per s", "bytes", "disagree", "lost")
    return [
        Table(
            title=f"Live tail: {plan.rate:g} events/s for {plan.live_s:g} s, {plan.warm_s:g} s warm-up; latency in ms",
            columns=("", "p50", "p99", *shared, "changed"),
            rows=live,
        ),
        Table(title=f"Cold backlog: {plan.backlog:,} events", columns=("", *shared), rows=backlog),
    ]


def _delays(figures: Figures) -> tuple[str, str]:
    return f"{figures.p50_ms:,.0f}", f"{figures.p99_ms:,.0f}"


def _cells(figures: Figures) -> tuple[str, ...]:
    return (
        f"{figures.deliveries_per_s:,.0f}",
        f"{figures.bytes_ratio:.1f}",
        f"{figures.violations} of {figures.subscriber_pairs}",
        f"{figures.lost:,}",
    )
