"""What `bench replicas` measures. A new ratio needs only a new Row."""

from dataclasses import dataclass, replace

from totalorder.bench.harness.outcome import Size
from totalorder.bench.replicas.backlogs import OLD_GROUP, Backlog
from totalorder.bench.replicas.market_backlog import MarketBacklog
from totalorder.bench.replicas.variants import Feature, Program

DEFAULT_PARTS = ("constraints", "queries", "requests", "deploy")
PARTS = (*DEFAULT_PARTS, "rows")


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
        load = f"clients: {self.clients}" if self.clients else self.backlog.prefix.rstrip(".")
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
    """The ratio of one figure of two contenders. Rows share the trials of equal contenders."""

    name: str
    part: str
    title: str
    this: Contender
    baseline: Contender
    must: float
    goal: float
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
        events: The payments in the constrained bank's backlog.
        query_events: The same for the contenders of an ORM consumer.
        accounts: The number of accounts, except in the part rows.
        old_rows: The larger table of the part rows. The other has a hundredth of that.
    """

    trials: int
    seconds: int
    events: int
    query_events: int
    accounts: int
    old_rows: int

    def rows(self) -> list[Row]:
        """Returns the rows of all parts."""
        return [*self._backlog_rows(), *self._http_rows()]

    def _backlog_rows(self) -> list[Row]:
        payments = Backlog(prefix="constrained.", accounts=self.accounts, events=self.events, has_references=True)
        bank = Contender(Program.SERVICE, payments)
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

    def _http_rows(self) -> list[Row]:
        def service(prefix: str, clients: int, *, has_references: bool) -> Contender:
            funds = Backlog(prefix=prefix, accounts=self.accounts, events=self.accounts, has_references=has_references)
            return Contender(Program.SERVICE, funds, clients)

        busy, alone = (service(f"clients{clients}.", clients, has_references=True) for clients in (64, 1))
        busy_orm, alone_orm = (replace(each, program=Program.ORM) for each in (busy, alone))
        one, two = (replace(service(f"peer{peer}.", 64, has_references=False), peer=peer) for peer in "12")
        requests = "the constrained bank : a plain service with an ORM"
        releases = "two replicas of two releases : of one"
        return [
            Row("requests", "requests", f"64 clients, payments/s: {requests}", busy, busy_orm, 3, 6),
            Row("request", "requests", f"One client, median ms: {requests}", alone, alone_orm, 4, 2, "p50_ms"),
            Row("deploy", "deploy", f"64 clients, payments/s: {releases}", two, one, 0.5, 0.9),
        ]


_FULL = Plan(trials=3, seconds=5, events=100_000, query_events=6_000, accounts=1_000, old_rows=10_000_000)
PLANS = {
    Size.SMOKE: Plan(trials=1, seconds=2, events=6_000, query_events=800, accounts=100, old_rows=200_000),
    Size.QUICK: replace(_FULL, trials=1),
    Size.FULL: _FULL,
}
"""A backlog of `Service` must exceed one batch, or it may have only one commit and no rate."""
