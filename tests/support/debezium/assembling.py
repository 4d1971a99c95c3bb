"""Runs the assembler on a list of events."""

from random import Random

from debezium.model import PARTITIONS
from totalorder.cdc import Transaction
from totalorder.cdc.assembly.assembler import Assembler
from totalorder.cdc.assembly.choice import Choice
from totalorder.cdc.assembly.spill import Spill
from totalorder.cdc.resync import Resync
from totalorder.cdc.topics import subscribed


def assembler_for(tables, marks=None, **options) -> Assembler:
    return Assembler(tables, marks or {}, disk=Spill(), partitions=lambda _: PARTITIONS, **options)


def drain(assembler: Assembler) -> list:
    found = []
    while items := assembler.take(3):
        found += items
    return found


def deliveries(events, tables, *, also=(), exclude=(), point=(None, {}), random=None, must_finish=False, **options):
    """Yield each item with the point after it. At the end the connectors are silent, so snapshots are closed."""
    random, topics = random or Random(0), subscribed(tables, exclude, also)
    events = [event for event in events if topics.selects(event.topic) and (point[0] is None or event.g > point[0].g)]
    choices = {prefix: Choice(names, exclude) for prefix, names in tables.items()}
    assembler, at = assembler_for(choices, point[1], also=also, **options), 0

    def ready():
        while items := assembler.take(3):
            yield from ((item, item._point) if isinstance(item, Transaction) else item for item in items)

    while at < len(events):
        count = random.choice([1, 1, 3, 20, 200])
        assembler.feed(events[at : at + count], is_last=at + count >= len(events) or random.random() < 0.3)
        at += count
        yield from ready()
    for _ in tables:
        for connector in assembler.connectors.values():
            if connector.activity() is not None:
                connector.settle()
        yield from ready()
    if must_finish:
        assembler.check_long_wait()
        yield from ready()
        assert assembler.waiting() is None, "delivery would wait for ever"


def resynced(events, tables, time, *, point=(None, {}), **options):
    """Like `deliveries`, with the argument `resync`."""
    resync = Resync(tables, time, (), is_required=False, has_events=False)
    marks, resyncing = resync.marks(point[1]), resync.unfinished(point[1])
    return deliveries(events, tables, point=(point[0], marks), resyncing=resyncing, **options)


def repaired(events, tables, time, **options) -> list:
    return [item for item, _ in resynced(events, tables, time, must_finish=True, **options)]


def assembled(events, tables, **options) -> list:
    return [item for item, _ in deliveries(events, tables, **options)]
