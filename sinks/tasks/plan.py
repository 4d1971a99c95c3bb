"""Divides the headings of stamps and receipts into tasks, and finds those whose rows may be in the tables already."""

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from itertools import groupby

from totalorder.sinks.decode import LoggedBatch
from totalorder.sinks.reading.headings import Heading, Process

MIN_TASK_BYTES = 8_000_000
"""The memory of the rows that are worth a task and a file of their own: about 35,000."""
TASK_BYTES = 256_000_000
"""The memory of the rows of a full task, about 800,000. A task builds them in chunks, and writes them to one file."""


@dataclass(frozen=True, kw_only=True)
class BatchPlace:
    """Where a stamps partition has a batch, and the digest that the driver has checked against the chain.

    The task verifies the whole batch, and builds the part of its rows from `start` to `end`, which are between 0 and 1.
    """

    partition: int
    offset: int
    next_offset: int
    time_ms: int
    incarnation: int
    batch: int
    digest: str
    start: Fraction
    end: Fraction

    @classmethod
    def of(cls, logged: LoggedBatch, start: Fraction, end: Fraction) -> "BatchPlace":
        """Leaves out the batch's event partitions, which can be many."""
        of_record = {name: getattr(logged, name) for name in ("offset", "next_offset", "time_ms")}
        of_batch = {name: getattr(logged.stamped, name) for name in ("partition", "incarnation", "batch", "digest")}
        return cls(**of_record, **of_batch, start=start, end=end)


@dataclass(frozen=True, kw_only=True)
class Plan[T]:
    """The tasks of one commit. Each is a list of items.

    Attributes:
        new: The tasks whose rows are certainly new.
        compared: The tasks whose rows are first compared with each other, and with the stored ones.
        stored: Which stored rows those are. Each has the values of some columns, and the range of a further one.
    """

    new: list[list[T]]
    compared: list[list[T]]
    stored: list[tuple[str | int, ...]]


def of_events(batches: Sequence[LoggedBatch], orphans: set[tuple[int, int]], cores: int) -> Plan[BatchPlace]:
    """`orphans` has the stamps partition and number of each batch whose events a crash has left in the table."""
    new: list[LoggedBatch] = []
    compared: list[LoggedBatch] = []
    for logged in batches:
        is_orphan = (logged.stamped.partition, logged.stamped.batch) in orphans
        (compared if is_orphan else new).append(logged)

    stored: list[tuple[str | int, ...]] = []
    for partition in {logged.stamped.partition for logged in compared}:
        numbers = [logged.stamped.batch for logged in compared if logged.stamped.partition == partition]
        stored.append((partition, min(numbers), max(numbers)))
    return Plan(new=_events_tasks(new, cores), compared=_events_tasks(compared, cores), stored=stored)


def _events_tasks(batches: Sequence[LoggedBatch], cores: int) -> list[list[BatchPlace]]:
    """Divides the batches into tasks of equal size, also in the middle of a batch.

    A task takes the same part of each of a batch's stamps partitions, so that it reads few events of other tasks.
    """
    total = sum(logged.row_bytes for logged in batches)
    tasks: list[list[BatchPlace]] = [[] for _ in range(_task_count(total, cores))]
    ends = [total * number // len(tasks) for number in range(1, len(tasks) + 1)]

    ordered, start = sorted(batches, key=lambda logged: logged.stamped.batch), 0
    for whole in (list(same) for _, same in groupby(ordered, key=lambda logged: logged.stamped.batch)):
        size, taken = sum(logged.row_bytes for logged in whole), 0
        while taken < size:
            number = bisect_right(ends, start + taken)
            until = min(size, ends[number] - start)
            tasks[number] += [BatchPlace.of(logged, Fraction(taken, size), Fraction(until, size)) for logged in whole]
            taken = until
        start += size
    return tasks


def of_deliveries(
    records: Sequence[Heading], lasts: Mapping[Process, int], cores: int
) -> tuple[Plan[Heading], dict[Process, int]]:
    """Returns the plan for valid receipts records, and the highest delivery index of their processes after it.

    `lasts` has those indexes so far.
    """
    reached: dict[Process, int] = {}
    repeated: dict[Process, tuple[int, int]] = {}
    for deliveries in (record.deliveries for record in records if record.deliveries):
        process = deliveries.process
        known = reached.get(process, lasts.get(process, 0))
        reached[process] = max(known, deliveries.last)
        if deliveries.first <= known:
            first, last = repeated.get(process, (deliveries.first, 0))
            repeated[process] = min(first, deliveries.first), max(last, min(known, deliveries.last))

    new = [record for record in records if not _overlaps(record, repeated)]
    compared = [record for record in records if _overlaps(record, repeated)]
    stored: list[tuple[str | int, ...]] = [(*process, *indexes) for process, indexes in repeated.items()]
    plan = Plan(new=_deliveries_tasks(new, cores), compared=_deliveries_tasks(compared, cores), stored=stored)
    return plan, reached


def _overlaps(record: Heading, repeated: Mapping[Process, tuple[int, int]]) -> bool:
    deliveries = record.deliveries
    if deliveries is None or deliveries.process not in repeated:
        return False
    first, last = repeated[deliveries.process]
    return deliveries.first <= last and first <= deliveries.last


def _deliveries_tasks(records: Sequence[Heading], cores: int) -> list[list[Heading]]:
    """Divides the records into tasks of equal size. A record goes to the task in which its middle lies."""
    total = sum(record.row_bytes for record in records)
    tasks: list[list[Heading]] = [[] for _ in range(_task_count(total, cores))]

    start = 0
    for record in records:
        tasks[(start + record.row_bytes // 2) * len(tasks) // total].append(record)
        start += record.row_bytes
    return [task for task in tasks if task]


def _task_count(row_bytes: int, cores: int) -> int:
    """Returns a task for each core, or as many rounds of them as TASK_BYTES needs. Few rows get fewer tasks."""
    rounds = -(-row_bytes // (cores * TASK_BYTES))
    return min(cores * rounds, max(1, row_bytes // MIN_TASK_BYTES))
