"""The assembler against a seeded model of Debezium, with crashes of the connectors and of the subscriber."""

from itertools import islice
from random import Random

import pytest
from debezium import model
from debezium.assembling import assembled, deliveries
from debezium.checker import check

from totalorder import Event
from totalorder.cdc import IncompleteTransaction, Transaction


class Run:
    """Two connectors and an ordinary topic in one order."""

    def __init__(self, seed):
        random = self.random = Random(seed)
        self.commits, self.versions, runs = {}, {}, []
        for prefix, commits in (("shop", 60), ("bank", 15)):
            self.commits[prefix] = model.history(random, commits)
            version, schemas = random.choice(["3.4", "3.7"]), random.random() < 0.2
            self.versions[prefix] = version
            connector = model.Debezium(prefix, version=version, schemas=schemas, random=random)
            runs += connector.runs(self.commits[prefix], crashes=random.choice([0, 1, 3, 8]))
        times = sorted(model.START_MS + random.randrange(40_000) for _ in range(32))
        runs.append([model.Record("clicks", random.randrange(2), None, b"click", (), ms) for ms in times])
        self.events = model.events_of(model.total_order(random, runs, appends=random.random() < 0.3))

    def tables(self):
        chosen = [self.random.sample(model.TABLES, self.random.choice([1, 2, 3, 3])) for _ in self.commits]
        return dict(zip(self.commits, chosen, strict=True))

    def with_restarts(self, tables, **options):
        """Resume from the last cursor, or from an earlier position with the last marks, as a takeover may."""
        items, points = [], [(None, {})]
        while len(items) < len(self.events):
            point = (self.random.choice([points[-1], points[-1], self.random.choice(points)])[0], points[-1][1])
            most = self.random.choice([1, 2, 10, 30])
            stream = deliveries(self.events, tables, also=["clicks"], point=point, random=self.random, **options)
            found = list(islice(stream, most))
            items += [item for item, _ in found]
            points += [point for _, point in found]
            if len(found) < most:
                break
        return items

    def check(self, tables, items):
        for prefix, commits in self.commits.items():
            check(commits, tables[prefix], [i for i in items if isinstance(i, Transaction) and i.prefix == prefix])
        assert [item for item in items if isinstance(item, Event)] == [e for e in self.events if e.topic == "clicks"]


def names(items):
    """Identify the items. Subscribers of different tables may deliver different attempts at a snapshot."""
    return [item.g if isinstance(item, Event) else (item.id, item.timestamp_ms) for item in items]


def run_seed(seed, skip=()):
    run = Run(seed)
    tables, other_tables = run.tables(), run.tables()
    items = assembled(run.events, tables, also=["clicks"], random=run.random, must_finish=True, skip=skip)
    run.check(tables, items)
    resumed = run.with_restarts(tables, max_memory_bytes=run.random.choice([3_000, 30_000, 1 << 26]), skip=skip)
    run.check(tables, resumed)
    assert names(resumed) == names(items)
    others = assembled(run.events, other_tables, also=["clicks"], random=run.random, must_finish=True, skip=skip)
    run.check(other_tables, others)
    common = set(names(items)) & set(names(others))
    assert [name for name in names(items) if name in common] == [name for name in names(others) if name in common]


def may_stop(seed, error):
    """3.7 may continue counts from before a repeated BEGIN, or resume between the identical rows of one COPY."""
    run, (prefix, xid) = Run(seed), error.id.split(":")
    own = [e for e in run.events if e.topic.startswith(prefix) and f'"id":"{xid}:'.encode() in (e.value or b"")]
    begins, keyless_runs = [e for e in own if b'"BEGIN"' in e.value], {e.headers for e in own if "keyless" in e.topic}
    return run.versions[prefix] == "3.7" and (len(begins) > 1 or len(keyless_runs) > 1)


REGRESSIONS = (29, 59, 81, 91, 119, 125, 132, 139)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(24), *REGRESSIONS])
def test_transactions_are_exact_through_crashes(seed):
    run_seed(seed)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_many_seeds():
    stops = {}
    for seed in range(24, 250):
        try:
            run_seed(seed)
        except IncompleteTransaction as error:
            stops[seed] = may_stop(seed, error)
            assert f"--skip {error.id}:begin" in str(error), seed  # noqa: PT017
            run_seed(seed, skip=[f"{error.id}:begin"])
    assert [seed for seed, is_allowed in stops.items() if not is_allowed] == []
    assert len(stops) <= 10
