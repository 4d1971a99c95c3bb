"""The databases with which the trials start."""

from sqlalchemy.dialects import postgresql
from sqlalchemy.schema import CreateIndex, CreateTable

from totalorder.bench.replicas import constrained_models
from totalorder.bench.replicas.backlogs import OLD_AMOUNT, OLD_GROUP, Backlog
from totalorder.bench.replicas.plan import Contender
from totalorder.bench.replicas.variants import FUNDS, Program
from totalorder.bench.services.stores import Stores, database_of

_ACCOUNTS = "INSERT INTO accounts SELECT 'account' || n, {balance} FROM generate_series(0, {accounts} - 1) AS n;"
_DEPOSITS = """
INSERT INTO payments SELECT 'payment' || number, 'accepted', 'reference' || number, NULL, 'account' || n, {funds}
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

    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._templates: dict[int, str] = {}

    def create(self, contender: Contender) -> str:
        """Returns the URL of a new database. A contender creates the tables that it lacks."""
        backlog = contender.backlog
        if not isinstance(backlog, Backlog):
            return self._stores.create_database()
        if backlog.old_rows:
            return self._stores.create_database(template=self._template(backlog.old_rows))
        if contender.program is Program.ORM:
            return self._stores.create_database(_after_deposits(backlog))
        return self._stores.create_database(_constrained_schema() if contender.program is Program.CONSUMER else "")

    def _template(self, rows: int) -> str:
        if rows not in self._templates:
            accounts = rows // OLD_GROUP
            filling = _ACCOUNTS.format(balance=0, accounts=accounts)
            filling += _OLD_PAYMENTS.format(accounts=accounts, amount=OLD_AMOUNT, rows=rows)
            self._templates[rows] = name = database_of(self._stores.create_database(_constrained_schema(filling)))
            self._stores.postgres.sql(name, "VACUUM (FREEZE, ANALYZE)")
        return self._templates[rows]


def _after_deposits(backlog: Backlog) -> str:
    """The service without Kafka gets the effect of its backlog."""
    filling = _ACCOUNTS.format(balance=FUNDS, accounts=backlog.accounts)
    filling += _DEPOSITS.format(funds=FUNDS, accounts=backlog.accounts)
    return _constrained_schema(filling) + "ANALYZE"


def _constrained_schema(filling: str = "") -> str:
    tables = constrained_models.Base.metadata.sorted_tables
    dialect = postgresql.dialect()  # type: ignore[no-untyped-call]
    created = "".join(f"{CreateTable(table).compile(dialect=dialect)};" for table in tables)
    indexes = "".join(f"{CreateIndex(index).compile(dialect=dialect)};" for table in tables for index in table.indexes)
    return created + filling + indexes
