"""`totalorder bench sites`: simulates the paper's figures 9 to 14, for its chain of topic managers and for the merge.

Links take 100 ± 10 ms between sites and 10 ± 2 ms within one. The paper leaves the rest open:
- Each of five servers has 200 consecutive topics of 1,000, and each site has 200 clients. A site's most popular topics
  are its own server's, in order. All other topics follow in an order drawn at random for that site.
- A request costs 0.5 ms at each server that it visits, plus 0.015 ms for each topic manager there. These values are
  fitted to the paper's peak. The merge pays the same for the one server that an event visits.
- Clients wait for each response before they send again, which bounds the latency of an overloaded system.
- Delivery runs from the publisher to one random subscriber. For the chain it is a lower bound, because no event waits
  for an earlier one. For the merge it includes sampling every 5 ms and heartbeats every 200 ms. Both push their
  messages, whereas Kafka's clients fetch.
"""

from collections.abc import Callable
from functools import cache
from pathlib import Path

from totalorder.bench.harness.outcome import Outcome, Request, Table, progress, write_json
from totalorder.bench.sites.chain import run_chain
from totalorder.bench.sites.deployment import Means, Population
from totalorder.bench.sites.merge import run_merge
from totalorder.bench.sites.plots import Curves, draw
from totalorder.bench.workload import SHAPES

_PROTOCOLS = {"chain": run_chain, "merge": run_merge}
_RATE, _SIZE = 5_000, 10


def run(request: Request) -> Outcome:
    """Simulates figures 9 to 14. The seeds are fixed, so every run gives the same figures."""
    seconds = request.size.pick(smoke=0.5, quick=2.0, full=5.0)
    few = (1_000, _RATE, 10_000)
    rates = request.size.pick(smoke=few, quick=few, full=(1_000, 2_000, 3_000, 4_000, _RATE, 7_500, 10_000))
    sizes = request.size.pick(smoke=(_SIZE, 20), quick=(_SIZE, 50, 100), full=(_SIZE, 20, 35, 50, 75, 100))
    deployment = cache(lambda shape, size: Population(shape=shape, size=size))

    @cache
    def measure(protocol: str, shape: float, size: int, rate: int) -> Means:
        progress(f"{protocol}, shape {shape}, {size} topics a client, {rate:,} events/s")
        return _PROTOCOLS[protocol](deployment(shape, size), rate, seconds)

    keys = [(protocol, shape) for protocol in _PROTOCOLS for shape in SHAPES[::-1]]
    by_rate = {key: {rate: measure(*key, _SIZE, rate) for rate in rates} for key in keys}
    by_size = {key: {size: measure(*key, size, _RATE) for size in sizes} for key in keys}
    data = {
        name: [
            {"protocol": protocol, "shape": shape, name: x, **result._asdict()}
            for (protocol, shape), points in curves.items()
            for x, result in points.items()
        ]
        for name, curves in (("rate", by_rate), ("size", by_size))
    }

    def write() -> list[Path]:
        image = draw(by_rate, by_size, _RATE, request.out / "sites.png")
        return [image, write_json(request.out / "sites.json", data)]

    return Outcome(data=data, tables=[_comparison(by_rate, by_size, sizes[-1])], write=write)


def _comparison(by_rate: Curves, by_size: Curves, largest: int) -> Table:
    def row(name: str, paper: str, cell: Callable[[tuple[str, float]], str]) -> list[str]:
        return [name, paper, *map(cell, by_rate)]

    def timestamp(key: tuple[str, float], rate: int) -> str:
        return f"{by_rate[key][rate].request_ms:.0f}" if key[0] == "chain" else "none needed"

    def growth(key: tuple[str, float], field: str) -> str:
        return f"{getattr(by_size[key][largest], field) / getattr(by_size[key][_SIZE], field):.2f}"

    rows = [
        row("9: timestamp at 1,000/s (ms)", "small for 0.901", lambda key: timestamp(key, 1_000)),
        row("9: timestamp at 10,000/s (ms)", "under 300", lambda key: timestamp(key, 10_000)),
        row("9: delivery at 1,000/s (ms)", "", lambda key: f"{by_rate[key][1_000].delivery_ms:.0f}"),
        row("9: the same, subscribers of one site", "", lambda key: f"{by_rate[key][1_000].local_ms or 0:.0f}"),
        row("9: delivery at 10,000/s (ms)", "", lambda key: f"{by_rate[key][10_000].delivery_ms:.0f}"),
        row(
            "10: peak (events/s)",
            "over 4,000 for 0.901",
            lambda key: f"{max(one.per_s for one in by_rate[key].values()):,.0f}",
        ),
        row(
            "11, 12: forwarded by servers 1 to 5 (%)",
            "0.901: only 4 and 5; 0.349: all but 1",
            lambda key: " ".join(f"{share:.0f}" for share in by_rate[key][_RATE].forwarded),
        ),
        row(f"13: delivery, {largest} / 10 topics", "grows only for 0.349", lambda key: growth(key, "delivery_ms")),
        row(f"14: throughput, {largest} / 10 topics", "falls only for 0.349", lambda key: growth(key, "per_s")),
    ]
    columns = ["Figure", "Paper", *(f"{protocol.title()} {shape}" for protocol, shape in by_rate)]
    return Table(title="Comparison with the paper", columns=columns, rows=rows)
