"""What `bench replicas` measures. A new ratio needs only a new Row."""

from dataclasses import dataclass, replace
from typing import Any

from totalorder.bench.harness.outcome import Size
from totalorder.bench.replicas.backlogs import OLD_GROUP, Backlog
from totalorder.bench.replicas.market_backlog import MarketBacklog
from totalorder.bench.replicas.variants import Feature, Program

DEFAULT_PARTS = (
    "backlog",
    "bulk",
    "hot",
    "related",
    "constraints",
    "queries",
    "requests",
    "http",
    "deploy",
    "latency",
    "digests",
    "timers",
    "outputs",
    "compare",
)
PARTS = (*DEFAULT_PARTS, "memory", "rows", "quix", "against")


@dataclass(frozen=True)
class Contender:
    """A program on a backlog. With `clients`, the backlog only funds the accounts, and HTTP requests are timed.

    With `peer`, a second replica runs that release of the application. The first has the release "1".
    """

    program: Program
    backlog: Backlog | MarketBacklog
    clients: int = 0
    feature: Feature | None = None
    peer: str = ""

    def __str__(self) -> str:
        load = f"clients: {self.clients}" if self.clients else self.backlog.prefix.rstrip(".") or "short"
        feature = f", {self.feature}" if self.feature else ""
        peer = self.peer and f", a peer of release {self.peer}"
        return f"{self.program} ({load}{feature}{peer})"

    @property
    def bank(self) -> Backlog:
        """The backlog of a contender that is a bank."""
        assert isinstance(self.backlog, Backlog), "only a bank has this trial"
        return self.backlog


@dataclass(frozen=True)
class Row:
    """The ratio of one figure of two contenders, or the figure itself. Rows share the trials of equal contenders."""

    name: str
    part: str
    title: str
    this: Contender
    baseline: Contender | None
    must: float | None = None
    goal: float | None = None
    figure: str = "events_per_s"

    @property
    def is_cost(self) -> bool:
        """Whether less is better."""
        return self.figure != "events_per_s"


@dataclass(frozen=True, kw_only=True)
class Plan:
    """The sizes of a run.

    Attributes:
        trials: The trials for each median.
        seconds: The duration of a trial over HTTP.
        events: The payments in a backlog.
        handler_events: The same for the bank on `run`, which is slow.
        memory_events: The same for the smaller backlog of the part memory. The other has ten times as many.
        query_events: The same for the contenders of an ORM consumer.
        few: The usual number of accounts.
        many: The large number of accounts.
        idle_rows: The timers that are not due, and the rows that a comparison hashes.
        old_rows: The larger table of the part rows. The other has a hundredth of that.
        due_timers: The timers whose lateness a trial measures.
    """

    trials: int
    seconds: int
    events: int
    handler_events: int
    memory_events: int
    query_events: int = 6_000
    few: int = 1_000
    many: int = 100_000
    idle_rows: int = 1_000_000
    old_rows: int = 10_000_000
    due_timers: int = 150

    def rows(self) -> list[Row]:
        """Returns the rows of all parts."""
        return [*self._backlog_rows(), *self._schema_rows(), *self._feature_rows(), *self._http_rows()]

    @property
    def _uniform(self) -> Backlog:
        return Backlog(prefix="uniform.", accounts=self.few, events=self.events)

    @property
    def _short(self) -> Backlog:
        """The topics of the bank on `run`, whose names are fixed."""
        return replace(self._uniform, prefix="", events=self.handler_events)

    def _backlog_rows(self) -> list[Row]:
        uniform = self._uniform
        wide = replace(uniform, prefix="wide.", accounts=self.many)
        hot = replace(uniform, prefix="hot.", is_hot=True)
        small = replace(uniform, prefix="small.", events=self.memory_events)
        large = replace(uniform, prefix="large.", events=10 * self.memory_events)
        deposits = replace(uniform, prefix="quix.", has_transfers=False)

        def service(backlog: Backlog) -> Contender:
            return Contender(Program.SERVICE, backlog)

        def bulk(name: str, backlog: Backlog) -> Row:
            title = f"Backlog, payments/s : a bulk consumer, {backlog.accounts:,} accounts"
            return Row(name, "bulk", title, service(backlog), Contender(Program.CONSUMER, backlog), must=0.5, goal=1)

        handler = Contender(Program.HANDLER, self._short)
        few = replace(uniform, prefix="related.", events=self.query_events)
        related = [Contender(program, few) for program in (Program.RELATED, Program.ORM_CONSUMER)]
        quix = Contender(Program.QUIX, deposits)
        earlier = Contender(Program.EARLIER, uniform)
        memory = f"Peak memory, MB: {large.events:,} events : {small.events:,}"
        return [
            Row("backlog", "backlog", "Backlog, payments/s : the bank on run", service(uniform), handler, 25, 100),
            bulk("bulk-few", uniform),
            bulk("bulk-many", wide),
            Row("hot", "hot", "Backlog, payments/s: one hot account : uniform", service(hot), service(uniform), 0.9, 1),
            Row(
                "related",
                "related",
                "Backlog with relationships, payments/s : an ORM consumer",
                related[0],
                related[1],
                1.2,
                2,
            ),
            Row("memory", "memory", memory, service(large), service(small), 1.2, 1, figure="peak_mb"),
            Row("quix", "quix", "Backlog, deposits/s : Quix Streams", service(deposits), quix),
            Row("against", "against", "Backlog, payments/s : the other release", service(uniform), earlier, 0.9, 1),
        ]

    def _schema_rows(self) -> list[Row]:
        payments = replace(self._uniform, prefix="constrained.", events=self.events // 2, has_references=True)
        bank = Contender(Program.SERVICE, payments, feature=Feature.CONSTRAINTS)
        violations = replace(bank, backlog=replace(payments, prefix="violations.", has_violations=True))
        constraints = {
            "constrained": (
                "the constrained bank : a bulk consumer",
                bank,
                replace(bank, program=Program.CONSUMER),
                0.45,
                0.8,
            ),
            "cascades": ("with cascades : without", replace(bank, feature=Feature.CASCADES), bank, 0.85, 1),
            "deferred": ("with deferred keys : without", replace(bank, feature=Feature.DEFERRED), bank, 0.85, 1),
            "violations": ("with 1% of violations : none", violations, bank, 0.7, 1),
        }

        sums = replace(payments, prefix="limit.", events=self.query_events)
        limit = Contender(Program.SERVICE, sums, feature=Feature.LIMIT)
        market = Contender(Program.SERVICE, MarketBacklog(prefix="market.", events=self.query_events))
        orm = replace(market, program=Program.ORM_CONSUMER)
        queries = {
            "sum": ("a sum in each payment : an ORM consumer", limit, replace(limit, program=orm.program), 5, 12),
            "market": ("the marketplace : an ORM consumer", market, orm, 3, 8),
            "market-session": ("the same on a Session", replace(market, program=Program.RELATED), orm, 1.2, 2),
        }

        accounts = self.old_rows // 100 // OLD_GROUP
        spread = replace(sums, prefix="rows.", accounts=accounts, events=2 * accounts)
        large, small = (replace(limit, backlog=replace(spread, old_rows=self.old_rows // share)) for share in (1, 100))
        title = f"Time for a payment with a sum: {self.old_rows:,} rows : {self.old_rows // 100:,}"
        return [
            *(Row(name, "constraints", f"Backlog, events/s: {it[0]}", *it[1:]) for name, it in constraints.items()),
            *(Row(name, "queries", f"Backlog, events/s: {it[0]}", *it[1:]) for name, it in queries.items()),
            Row("rows", "rows", title, large, small, 2, 1.2, "event_us"),
        ]

    def _feature_rows(self) -> list[Row]:
        def ratio(part: str, title: str, this: Feature, baseline: Feature, **targets: Any) -> Row:
            first, second = (Contender(Program.SERVICE, self._uniform, feature=each) for each in (this, baseline))
            return Row(str(this), part, f"Backlog, payments/s: {title}", first, second, **targets)

        def time(part: str, title: str, feature: Feature, figure: str) -> Row:
            idle = Backlog(prefix=f"{part}.", accounts=1, events=1)
            return Row(
                str(feature), part, title, Contender(Program.SERVICE, idle, feature=feature), None, 1_000, 100, figure
            )

        rows = f"{self.idle_rows:,}"
        return [
            ratio("digests", "with digests : without", Feature.NONE, Feature.NO_DIGESTS, must=0.9, goal=0.97),
            ratio(
                "timers", f"{rows} timers that are not due : none", Feature.IDLE_TIMERS, Feature.NONE, must=0.9, goal=1
            ),
            ratio("timers", "each sets a timer : none", Feature.NEW_TIMERS, Feature.NONE),
            ratio("outputs", "each publishes an event : none", Feature.OUTPUTS, Feature.NONE, must=0.5, goal=0.8),
            time("timers", "A timer's lateness on idle topics, p99 ms", Feature.DUE_TIMERS, "p99_ms"),
            time("compare", f"The longest pause while {rows} rows are hashed, ms", Feature.COMPARISON, "pause_ms"),
        ]

    def _http_rows(self) -> list[Row]:
        funds = Backlog(prefix="http.", accounts=self.few, events=self.few)
        service = Contender(Program.SERVICE, funds, clients=64)
        orm = replace(service, program=Program.ORM)
        sql = replace(service, program=Program.SQL)
        single = Contender(Program.SERVICE, replace(funds, prefix="latency."), clients=1)
        handler = Contender(Program.HANDLER, self._short, clients=1)
        earlier = Contender(Program.EARLIER, replace(funds, prefix="earlier."), clients=64)
        one, two = (replace(service, backlog=replace(funds, prefix=f"peer{peer}."), peer=peer) for peer in "12")
        busy, alone = (
            Contender(
                Program.SERVICE, replace(funds, prefix=f"clients{n}.", has_references=True), n, Feature.CONSTRAINTS
            )
            for n in (64, 1)
        )
        requests = "the constrained bank : a plain service with an ORM"
        return [
            Row(
                "requests",
                "requests",
                f"64 clients, payments/s: {requests}",
                busy,
                replace(busy, program=orm.program),
                3,
                6,
            ),
            Row(
                "request",
                "requests",
                f"One client, median ms: {requests}",
                alone,
                replace(alone, program=orm.program),
                4,
                2,
                "p50_ms",
            ),
            Row("http-orm", "http", "64 clients, payments/s : a plain service with an ORM", service, orm, 2.5, 6),
            Row("http-sql", "http", "64 clients, payments/s : a plain service with one statement", service, sql),
            Row(
                "deploy", "deploy", "64 clients, payments/s: two replicas of two releases : of one", two, one, 0.5, 0.9
            ),
            Row("against-http", "against", "64 clients, payments/s : the other release", service, earlier, 0.9, 1),
            Row("latency", "latency", "One client, median ms : the bank on run", single, handler, 1, 0.5, "p50_ms"),
        ]


_FULL = Plan(trials=3, seconds=5, events=200_000, handler_events=2_000, memory_events=1_000_000)
_SMOKE = Plan(trials=1, seconds=2, events=12_000, handler_events=250, memory_events=11_000)
PLANS = {
    Size.SMOKE: replace(_SMOKE, few=100, many=6_000, query_events=800, idle_rows=5_000, old_rows=200_000, due_timers=5),
    Size.QUICK: replace(_FULL, trials=1, memory_events=200_000),
    Size.FULL: _FULL,
}
"""A backlog of `Service` must exceed one batch, or it may have only one commit and no rate."""
