"""Compares quiet services, `poll_batch` and peak memory with another release, through the parts of `bench rates`."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace

from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.outcome import Size
from totalorder.bench.rates import quiet, releases
from totalorder.bench.rates.plan import PLANS
from totalorder.bench.services.plan import Measured, Row, ServicesPlan

_WAYS = {"poll_batch": "batches", "run": "run"}


def measure(deployment: Deployment, plan: ServicesPlan, rows: Sequence[Row]) -> Iterator[Measured]:
    """The other release is each row's baseline. Quiet services read from the start, so the topics must be empty."""
    rates = replace(PLANS[Size.QUICK], seconds=plan.seconds, trials=plan.trials, events=plan.events)
    rates = replace(rates, against=plan.against)
    for row in rows:
        if row.name == "quiet":
            with ExitStack() as stack:
                (found,) = quiet.compare(deployment, quiet.Traffic(stack, deployment), rates, ["run"], [quiet.BESIDE])
            this, other = (
                [trial | {row.figure: 1_000 * trial["cores"]} for trial in found["trials"][release]]
                for release in ("this", "other")
            )
            yield row, {"this": this, "baseline": other}

    rows = [row for row in rows if row.name != "quiet"]
    ways = list(dict.fromkeys(_WAYS[row.service.way] for row in rows))
    for found in releases.measure_backlog(deployment, rates, ("this", "other"), ways) if ways else ():
        this, other = (
            [each[one] | {"cpu_us_per_event": each[one]["cpu_s"] / plan.events * 1e6} for each in found["trials"]]
            for one in ("this", "other")
        )
        for row in rows:
            if _WAYS[row.service.way] == found["reading"]:
                yield row, {"this": this, "baseline": other}
