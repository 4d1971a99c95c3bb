"""`totalorder cdc apply`: keeps a replica of a connector's tables in PostgreSQL or SQLite."""

import logging
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Annotated, Any

from totalorder.cli.admin.metrics_options import LOOPBACK, MetricsHost, MetricsPort
from totalorder.cli.cdc.options import ExcludedColumns
from totalorder.cli.options import (
    DEFAULT_CONNECTION,
    ClientName,
    Connection,
    ControlKeyFile,
    Lease,
    Receipts,
    Standby,
    StartTimeout,
    collecting_rarely,
    escape_controls,
    logging_to,
    option,
    stopping_on_signals,
)
from totalorder.common.extras import require
from totalorder.errors import SettingsError

HELP = """Keep a replica of a connector's tables in PostgreSQL or SQLite.

Each commit holds whole source transactions, in commit order, and the position. Create the tables first. The command
runs until Ctrl-C or SIGTERM, and the next process of its id continues where it stopped.
"""
_REGISTRY_TIMEOUT_S = 30


def run(
    prefix: Annotated[str, option("--prefix", "The connector's topic.prefix.")],
    id: Annotated[str, option("--id", "The subscriber id of this replica.")],  # noqa: A002
    to: Annotated[str, option("--to URL", "The target: postgresql://USER@HOST/DATABASE or sqlite:///FILE.")],
    tables: Annotated[
        list[str] | None,
        option("--table SCHEMA.TABLE", "A table to replicate. Repeatable.  [default: all of the target]"),
    ] = None,
    exclude: Annotated[
        list[str] | None,
        option(
            "--exclude-table SCHEMA.TABLE", "A table to leave out, with its partitions. * matches any text. Repeatable."
        ),
    ] = None,
    exclude_columns: ExcludedColumns = None,
    adopt: Annotated[
        bool,
        option("--adopt", "Let a new id start from the target's rows. A snapshot replaces them, but none is awaited."),
    ] = False,
    resync: Annotated[
        str | None,
        option(
            "--resync TIME",
            "Discard everything up to the first complete snapshot that started after this time, such as "
            "2026-05-04T09:30:00Z. It has no effect once that snapshot is loaded.",
        ),
    ] = None,
    foreign_keys: Annotated[
        bool,
        option(
            "--foreign-keys/--no-foreign-keys",
            "Enforce the target's foreign keys. Turn it off for cycles that cannot be deferred.",
        ),
    ] = True,
    skip: Annotated[
        list[str] | None,
        option(
            "--skip TRANSACTION",
            "Discard a transaction that an error has named. The replica then lacks its changes. Repeatable.",
        ),
    ] = None,
    schema_registry: Annotated[
        str | None, option("--schema-registry URL", "Read Avro records, with this registry.")
    ] = None,
    live: Annotated[
        bool, option("--live", "Apply transactions without waiting for their stamps, for lower latency.")
    ] = False,
    standby: Standby = False,
    lease_s: Lease = 0,
    start_timeout_s: StartTimeout = 60.0,
    receipts: Receipts = True,
    client: ClientName = "kafka-python",
    connection: Connection = DEFAULT_CONNECTION,
    control_key_file: ControlKeyFile = None,
    metrics_port: MetricsPort = None,
    metrics_host: MetricsHost = LOOPBACK,
) -> None:
    """Runs until a signal or an error. Stopping at any moment loses nothing and applies nothing twice."""
    require("cdc")
    from totalorder.cdc.replica.applier import Applier
    from totalorder.cdc.resync import parse_time
    from totalorder.monitoring.server import serving
    from totalorder.settings.control_keys import read_keys

    applier = Applier(
        to,
        prefix,
        tables=tables or (),
        exclude=exclude or (),
        exclude_columns=exclude_columns or (),
        adopt=adopt,
        foreign_keys=foreign_keys,
        id=id,
        **connection.arguments,
        control_key=read_keys(control_key_file)[0] if control_key_file else None,
        skip=skip or (),
        resync=None if resync is None else parse_time(resync),
        live=live,
        standby=standby,
        lease_s=lease_s,
        start_timeout_s=start_timeout_s,
        receipts=receipts,
        client=client,
        **({} if schema_registry is None else _avro(schema_registry)),
    )
    with stopping_on_signals(applier.stop), _logging(), collecting_rarely(), ExitStack() as stack:
        if metrics_port is not None:
            stack.enter_context(serving(applier, metrics_port, metrics_host))
        applier.run()


def _avro(url: str) -> dict[str, Any]:
    require("registry")
    from confluent_kafka.schema_registry import SchemaRegistryClient
    from confluent_kafka.schema_registry.avro import AvroDeserializer

    from totalorder.subscriber import payloads

    try:
        avro = AvroDeserializer(SchemaRegistryClient({"url": url, "timeout": _REGISTRY_TIMEOUT_S}))
    except ValueError:
        raise SettingsError("--schema-registry is not a URL", remedy="Write it like https://HOST:8081") from None
    return {"deserializer": payloads.confluent(avro), "key_deserializer": payloads.confluent(avro, key=True)}


class _Formatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return escape_controls(f"{self.formatTime(record)} {record.levelname.lower()} {record.getMessage()}")


@contextmanager
def _logging() -> Iterator[None]:
    """Prints the library's log during the block. Errors are omitted, because they are printed on exit."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(_Formatter())
    handler.addFilter(lambda record: record.levelno < logging.ERROR)
    with logging_to(handler, "totalorder", logging.INFO):
        yield
