"""The databases with which the trials start."""

from sqlalchemy.dialects import postgresql
from sqlalchemy.schema import CreateIndex, CreateTable

from totalorder.bench.replicas import constrained_models, features
from totalorder.bench.replicas.backlogs import OLD_AMOUNT, OLD_GROUP, Backlog
from totalorder.bench.replicas.models import SCHEMA
from totalorder.bench.replicas.plan import Contender, Plan
from totalorder.bench.replicas.variants import FUNDS, Feature, Program
from totalorder.bench.services.stores import Stores, database_of

_ACCOUNTS = "INSERT INTO accounts SELECT 'account' || n, {balance} FROM generate_series(0, {accounts} - 1) AS n;"
_DEPOSITS = """
INSERT INTO payments SELECT 'payment' || number, 'accepted'{more}
FROM generate_series(0, {accounts} - 1) AS n, to_char(n, 'FM00000000') AS number;
"""
_OLD_PAYMENTS = """
SET session_replication_role = replica;
INSERT INTO payments SELECT 'old' || number, 'accepted', 'old' || number, NULL, 'account' || n % {accounts}, {amount}
FROM generate_series(0, {rows} - 1) AS n, to_char(n, 'FM00000000') AS number;
"""
"""The first line skips the checks of the foreign keys. An account's payments are spread over the table."""


class Databases:
    """A database with old payments is built once, and copied for each trial."""

    def __init__(self, stores: Stores, plan: Plan) -> None:
        self._stores = stores
        self._plan = plan
        self._templates: dict[int, str] = {}

    def create(self, contender: Contender, service: str) -> str:
        """Returns the URL of a new database. A contender creates the tables that it lacks."""
        backlog = contender.backlog
        if not isinstance(backlog, Backlog):
            return self._stores.create_database()
        if backlog.old_rows:
            return self._stores.create_database(template=self._template(backlog.old_rows))
        if contender.program in (Program.ORM, Program.SQL):
            return self._stores.create_database(_after_deposits(backlog))
        if contender.program is Program.CONSUMER and backlog.has_references:
            return self._stores.create_database(_constrained_schema())

        idle = {Feature.IDLE_TIMERS: features.IDLE_TIMERS, Feature.COMPARISON: features.IDLE_ROWS, None: ""}
        schema = idle.get(contender.feature, "").format(service=service, rows=self._plan.idle_rows)
        return self._stores.create_database(schema)

    def _template(self, rows: int) -> str:
        if rows not in self._templates:
            accounts = rows // OLD_GROUP
            filling = _ACCOUNTS.format(balance=0, accounts=accounts)
            filling += _OLD_PAYMENTS.format(accounts=accounts, amount=OLD_AMOUNT, rows=rows)
            self._templates[rows] = name = database_of(self._stores.create_database(_constrained_schema(filling)))
            self._stores.postgres.sql(name, "VACUUM (FREEZE, ANALYZE)")
        return self._templates[rows]


def _after_deposits(backlog: Backlog) -> str:
    """The services without Kafka get the effect of their backlog."""
    more = f", 'reference' || number, NULL, 'account' || n, {FUNDS}" if backlog.has_references else ""
    filling = _ACCOUNTS.format(balance=FUNDS, accounts=backlog.accounts)
    filling += _DEPOSITS.format(more=more, accounts=backlog.accounts)
    return (_constrained_schema(filling) if backlog.has_references else SCHEMA + filling) + "ANALYZE"


def _constrained_schema(filling: str = "") -> str:
    tables = constrained_models.Base.metadata.sorted_tables
    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    created = "".join(f"{CreateTable(table).compile(dialect=dialect)};" for table in tables)
    indexes = "".join(f"{CreateIndex(index).compile(dialect=dialect)};" for table in tables for index in table.indexes)
    return created + filling + indexes
