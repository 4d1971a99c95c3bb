"""`totalorder bench scribe`: simulates Scribe's trees with the relay's routing code.

The simulation is seeded, and has no failures, queueing or bandwidth limits. The network is a transit-stub topology with
5,050 routers: 10 transit domains of 5 routers, each router with 10 stub domains of 10. Routers lie on a plane, a link's
delay is its length, and packets take the shortest path. Each node attaches to a random router by a link of about 1 ms.
There are 1,500 random groups with Zipf sizes from 100,000 down to 11. Each root sends one message along its tree, and
one by IP multicast. Routing tables are filled directly, because joins would take hours.
"""

from collections.abc import Mapping
from math import ceil, log
from pathlib import Path

import numpy as np

from totalorder.bench.harness.outcome import Outcome, Request, Table, progress, write_json
from totalorder.bench.scribe import published
from totalorder.bench.scribe.joins import JoinedNetwork
from totalorder.bench.scribe.overlay import Overlay
from totalorder.bench.scribe.plots import plot
from totalorder.bench.scribe.topology import Shape, Topology
from totalorder.bench.scribe.trees import Lookups, TreeCosts, look_up, measure, random_trees

_LABELS = {
    "hops_mean": "hops of a route, mean",
    "rad_median": "mean delay / IP multicast (RAD), median group",
    "rad_max": "RAD, worst group",
    "rmd_median": "maximum delay / IP multicast (RMD), median group",
    "tables_mean": "children tables per node, mean",
    "tables_max": "children tables per node, maximum",
    "entries_mean": "children per node, mean",
    "entries_median": "children per node, median",
    "entries_max": "children per node, maximum",
    "stress_mean": "messages per link, mean",
    "ip_stress_mean": "messages per link with IP multicast, mean",
    "stress_ratio": "messages on all links / IP multicast",
    "stress_max": "messages per link, maximum",
    "ip_stress_max": "messages per link with IP multicast, maximum",
}
_JOIN_ROWS = ("hops_mean", "rad_median", "entries_mean", "entries_max", "stress_ratio")


def run(request: Request) -> Outcome:
    """Simulate overlays of several sizes. The results depend only on the size, not on the machine."""
    size = request.size
    shape = Shape(transit_domains=size.pick(smoke=2, quick=10, full=10))
    sizes = size.pick(
        smoke=(30, 300), quick=(100, 1_000, 10_000), full=(100, 300, 1_000, 3_000, 10_000, 30_000, 100_000)
    )
    count = size.pick(smoke=300, quick=5_000, full=20_000)
    topology = Topology(shape, np.random.default_rng(0))
    lookups = {}
    for nodes in sizes:
        progress(f"Routing among {nodes:,} nodes")
        rng = np.random.default_rng(nodes)
        overlay = Overlay(topology, nodes, rng)
        overlay.fill_tables()
        lookups[nodes] = look_up(overlay, count, rng)
    progress("Building trees")
    costs = measure(overlay, random_trees(overlay, rng))
    largest = _summary(lookups[sizes[-1]], costs)
    del overlay

    joining, repeats = size.pick(smoke=24, quick=200, full=500), size.pick(smoke=1, quick=10, full=10)
    progress(f"Joining {joining:,} nodes by messages")
    small, failures = {}, broken(lookups)
    for method in ("filled", "joined"):
        overlay = Overlay(topology, joining, np.random.default_rng(1))
        if method == "filled":
            overlay.fill_tables()
        else:
            JoinedNetwork(overlay).join_all(np.random.default_rng(2))
        rng = np.random.default_rng(3)
        routes = look_up(overlay, count, rng)
        failures += [f"{failure}, with {method} tables" for failure in broken({joining: routes})]
        if not routes.misrouted:
            trees = [tree for _ in range(repeats) for tree in random_trees(overlay, rng)]
            small[method] = _summary(routes, measure(overlay, trees))

    data = {
        "routers": topology.routers,
        "links": len(costs.stress),
        "nodes": sizes[-1],
        "groups": len(costs.rad),
        "hops": {nodes: {"mean": each.hops.mean(), "max": int(each.hops.max())} for nodes, each in lookups.items()},
        "trees": largest,
        "published": published.VALUES,
        "joins": {"nodes": joining, **small},
    }

    def write() -> list[Path]:
        return [write_json(request.out / "scribe.json", data), plot(request.out / "scribe.png", lookups, costs)]

    trees_table = Table(
        title=f"{sizes[-1]:,} nodes in {len(costs.rad):,} groups, on {len(costs.stress):,} links. "
        f"The published values are for {published.NODES:,} nodes, from a secondary summary",
        columns=("", "published", "simulated"),
        rows=[(label, _cell(published.VALUES.get(key)), _cell(largest[key])) for key, label in _LABELS.items()],
    )
    joins_table = Table(
        title=f"{joining:,} nodes in {repeats} sets of groups, by how their routing tables were built",
        columns=("", *small),
        rows=[(_LABELS[key], *(_cell(each[key]) for each in small.values())) for key in _JOIN_ROWS],
    )
    return Outcome(data=data, tables=[trees_table, joins_table], write=write, broken=failures)


def broken(lookups: Mapping[int, Lookups]) -> list[str]:
    """Check that routes end at the closest node, and take fewer than ⌈log₁₆ N⌉ hops on average."""
    failures = []
    for nodes, each in lookups.items():
        if each.misrouted:
            failures.append(f"{each.misrouted} routes among {nodes:,} nodes did not end at the closest node")
        if each.hops.mean() >= ceil(log(nodes, 16)):
            failures.append(f"routes among {nodes:,} nodes took {each.hops.mean():.2f} hops on average")
    return failures


def _summary(lookups: Lookups, costs: TreeCosts) -> dict[str, float]:
    summary = {
        "hops_mean": float(lookups.hops.mean()),
        "stress_ratio": float(costs.stress.sum() / costs.ip_stress.sum()),
    }
    for name, values in vars(costs).items():
        summary[f"{name}_mean"] = float(values.mean())
        summary[f"{name}_median"] = float(np.median(values))
        summary[f"{name}_max"] = float(values.max())
    return summary


def _cell(value: float | None) -> str:
    if value is None:
        return "-"
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"
