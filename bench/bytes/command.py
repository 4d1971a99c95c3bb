"""`totalorder bench bytes`: the broker storage that stamps take per event, on the paper's workload (§5.2, §5.3).

It measures the broker's log size with the job's writer, four event partitions and four stamps
partitions. Events arrive at random at 5,000 per second, after a warm-up. "Vector" is the format in use, and "full
vector" stores the whole group at 12 bytes per entry. "Cuts" is the additional size on the cuts topic, with an offset
sample every 5 ms.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from totalorder.bench.bytes.cuts_log import CutsLog
from totalorder.bench.bytes.stamps_log import StampsLog
from totalorder.bench.domain import Domain
from totalorder.bench.harness.outcome import Outcome, Request, Size, Table, progress
from totalorder.bench.harness.plots import Panel, draw
from totalorder.bench.workload import SHAPES, Workload
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.sequencer.wire.stamps_codec import WireRecord, encode_stamps

TOPICS, SUBSCRIPTION_SIZE = 1_000, 10
STEADY_BATCH = 2_500
"""The batch size of the headline figures. Larger batches are treated as a backlog."""
ENTRY_BYTES = 12
"""The size of an unencoded entry: four bytes for the topic number and eight for its sequence number."""


@dataclass(frozen=True, kw_only=True)
class BytesPlan:
    """The size of a run. After `settle` unmeasured events, `batches` maps each batch size to a number of batches."""

    subscribers: int
    settle: int
    batches: Mapping[int, int]

    @property
    def events(self) -> int:
        """The total number of events in a run."""
        return self.settle + sum(size * count for size, count in self.batches.items())


@dataclass(frozen=True, kw_only=True)
class Stored:
    """Stored bytes per event at one batch size.

    `envelope` is Kafka's overhead around the values of the vector records. `cuts` is the size of the batch's cut
    record, which the stamps need in addition.
    """

    vector: float
    cuts: float
    envelope: float
    entries: float
    """Entries per event, including those of keyframes."""
    full_vector: float
    """The mean size of the event's sequencing group, at 12 bytes per entry."""


@dataclass(frozen=True, kw_only=True)
class Storage:
    """The results for one shape and one value of m."""

    mean_group: float
    by_batch: Mapping[int, Stored]


PLANS = {
    Size.SMOKE: BytesPlan(subscribers=200, settle=500, batches={100: 2, STEADY_BATCH: 1}),
    Size.QUICK: BytesPlan(subscribers=10_000, settle=30_000, batches={100: 20, STEADY_BATCH: 4, 100_000: 1}),
    Size.FULL: BytesPlan(subscribers=10_000, settle=100_000, batches={100: 50, STEADY_BATCH: 8, 100_000: 2}),
}


def run(request: Request) -> Outcome:
    """Measures both shapes on a local broker, with m = 2 (the paper's value) and m = 1 (the default)."""
    plan = PLANS[request.size]
    found: dict[tuple[float, int], Storage] = {}
    with LocalBroker() as broker:
        for shape in SHAPES:
            for m in (2, 1):
                progress(f"shape {shape}, m = {m}: {plan.subscribers:,} subscribers, {plan.events:,} events")
                found[shape, m] = measure(Workload(topics=TOPICS, shape=shape), m, plan, broker.bootstrap_servers)
    data = {str(shape): _figures(found[shape, 2]) | {"m1": _figures(found[shape, 1])} for shape in SHAPES}
    return Outcome(
        data=data,
        tables=[_bytes_table(found)],
        write=lambda: [_plot(request.out / "bytes.png", found)],
    )


def measure(workload: Workload, min_subscriptions: int, plan: BytesPlan, bootstrap_servers: str) -> Storage:
    """Runs the plan and stores each batch's stamps and cut."""
    domain = Domain(workload, min_subscriptions=min_subscriptions, events=plan.events)
    domain.subscribe(workload.subscriptions(plan.subscribers, SUBSCRIPTION_SIZE))
    settled = domain.next_batch(plan.settle)
    domain.run(settled)
    name = f"bytes-{workload.shape}-{min_subscriptions}"
    with (
        StampsLog(bootstrap_servers, f"{name}-vector") as vector,
        CutsLog(bootstrap_servers, f"{name}-cuts") as cuts,
    ):
        cuts.write(settled, is_backlog=True)
        by_batch = {size: _stored(domain, size, count, (vector, cuts)) for size, count in plan.batches.items()}
    return Storage(mean_group=float(domain.group_sizes().mean()), by_batch=by_batch)


def _stored(domain: Domain, size: int, count: int, logs: tuple[StampsLog, CutsLog]) -> Stored:
    vector_log, cuts_log = logs
    began = [log.size() for log in logs]
    values = entries = group = 0
    groups = domain.group_sizes()
    for _ in range(count):
        batch = domain.next_batch(size)
        stamps = domain.run(batch).stamps
        records = encoded(stamps)
        vector_log.write(records)
        cuts_log.write(batch, is_backlog=size > STEADY_BATCH)
        values += sum(len(record.value) for _, record in records)
        entries += sum(len(stamped.rows.entry_topic) for stamped in stamps)
        group += int(groups[batch.topic].sum())
    events = size * count
    vector, cuts = (log.size() - before for log, before in zip(logs, began, strict=True))
    return Stored(
        vector=vector / events,
        cuts=cuts / events,
        envelope=(vector - values) / events,
        entries=entries / events,
        full_vector=ENTRY_BYTES * group / events,
    )


def encoded(stamps: Iterable[StampedBatch]) -> list[tuple[int, WireRecord]]:
    """Returns the Kafka records of one batch with their stamps partitions, in send order."""
    return [(stamped.partition, record) for stamped in stamps for record in encode_stamps(stamped)]


def _figures(measured: Storage) -> dict[str, Any]:
    steady = measured.by_batch[STEADY_BATCH]
    return {
        "vector": round(steady.vector, 1),
        "by_batch": {
            str(size): {name: round(value, 1) for name, value in vars(stored).items()}
            for size, stored in measured.by_batch.items()
        },
        "full_vector": round(steady.full_vector),
        "mean_group": round(measured.mean_group, 1),
        "full_vector_of_mean_group": round(ENTRY_BYTES * measured.mean_group),
    }


def _bytes_table(found: Mapping[tuple[float, int], Storage]) -> Table:
    return Table(
        title="Broker storage, bytes per event",
        columns=("shape", "m", "batch", "vector", "Kafka overhead", "cuts", "entries", "full vector"),
        rows=[
            (
                *(str(shape), str(m), f"{size:,}", f"{stored.vector:.1f}"),
                *(f"{stored.envelope:.1f}", f"{stored.cuts:.1f}"),
                *(f"{stored.entries:.1f}", f"{stored.full_vector:,.0f}"),
            )
            for (shape, m), measured in found.items()
            for size, stored in measured.by_batch.items()
        ],
    )


def _plot(path: Path, found: Mapping[tuple[float, int], Storage]) -> Path:
    panel = Panel(
        title="Broker storage for stamps (m = 2)",
        x="events per batch",
        y="bytes per event",
        lines={
            f"{mode.replace('_', ' ')}, {shape}": [
                (size, getattr(stored, mode)) for size, stored in found[shape, 2].by_batch.items()
            ]
            for shape in SHAPES
            for mode in ("full_vector", "vector")
        },
        log_y=True,
    )
    return draw(path, [panel])
