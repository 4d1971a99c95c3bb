"""`EmbeddedAuditor`, which runs the built-in audits with DuckDB on rows in memory."""

from collections.abc import Iterable, Mapping
from typing import Self

import pyarrow as pa

from totalorder.sinks.audit.query.duckdb_engine import DuckDBEngine
from totalorder.sinks.audit.verdicts import AuditRunner
from totalorder.sinks.audit.window import WHOLE, Window


class EmbeddedAuditor(AuditRunner):
    """Runs audits on DuckDB. It uses up to 2 GB of memory, and a temporary directory beyond that.

    Args:
        tables: Each table's rows in the window, which are read in the given order. Columns that no query names may be
            missing.
        sql: Ignored. A view is prepared when a query first needs it.
        window: The window that the rows belong to.
        threads: The number of threads. By default there is one for each core.
    """

    def __init__(
        self,
        tables: Mapping[str, pa.Table | pa.RecordBatchReader],
        *,
        sql: Iterable[str] | None = None,
        window: Window = WHOLE,
        threads: int | None = None,
    ) -> None:
        self._duckdb = DuckDBEngine(tables, window, threads=threads)
        super().__init__(self._duckdb, window)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def interrupt(self) -> None:
        """Makes a query that runs in another thread raise Error."""
        self._duckdb.interrupt()
