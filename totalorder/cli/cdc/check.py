"""`totalorder cdc check`: names each connector setting, topic and table that would not work."""

import sys
from typing import Annotated

import typer

from totalorder.cli.cdc.options import ExcludedColumns, ExcludedTables
from totalorder.cli.options import DEFAULT_CONNECTION, Connection, escape_controls, option
from totalorder.common.extras import require
from totalorder.common.user_input import read_text, text_of
from totalorder.errors import SettingsError

HELP = """Check a source's tables, a connector's settings and topics, and a replica's tables, before anything runs.

It changes nothing. The exit code is 1 if there is a problem. Warnings do not change it.
"""


def run(
    connector: Annotated[
        list[str] | None,
        option(
            "--connector FILE",
            "The connector's settings, as JSON or properties; - reads standard input. Repeatable: give the "
            "worker's file first, to check its converters too.",
        ),
    ] = None,
    prefix: Annotated[
        str | None, option("--prefix", "The connector's topic.prefix.  [default: from --connector]")
    ] = None,
    to: Annotated[str | None, option("--to URL", "The target of `cdc apply`.")] = None,
    tables: Annotated[
        list[str] | None,
        option(
            "--table SCHEMA.TABLE",
            "A table to check. Repeatable.  [default: those of --source or --to, or else all that have a topic]",
        ),
    ] = None,
    source: Annotated[
        str | None, option("--source URL", "The source, to check its tables, columns, identities and publication.")
    ] = None,
    publication: Annotated[
        str | None, option("--publication NAME", "The source's publication.  [default: the connector's]")
    ] = None,
    excluded_tables: ExcludedTables = None,
    excluded_columns: ExcludedColumns = None,
    connection: Connection = DEFAULT_CONNECTION,
) -> None:
    """Prints one line per finding."""
    require("cdc")
    from totalorder.cdc.check import Finding, check_settings, check_tables, check_topics, parse_settings
    from totalorder.cdc.source.databases import check_databases
    from totalorder.cdc.source.selection import Selection
    from totalorder.cdc.topics import checked_tables
    from totalorder.kafka.kafka_python.domain_topics import DomainTopicList

    settings = {key: value for name in connector or () for key, value in parse_settings(_read(name), name).items()}
    prefix = prefix or settings.get("topic.prefix", "")
    if not prefix and (connector or source is None):
        raise SettingsError("The topic prefix is unknown", remedy="Give --prefix, or --connector with topic.prefix")
    if source is None and (publication or excluded_columns):
        raise SettingsError("--publication and --exclude-column describe the source", remedy="Give --source too")
    selection = Selection(
        tables=tables or (), excluded_tables=excluded_tables or (), excluded_columns=excluded_columns or ()
    )
    client, problems, has_database = connection.settings, 0, source is not None or to is not None

    def report(*findings: Finding) -> None:
        nonlocal problems
        for finding in findings:
            problems += finding.is_problem
            print(escape_controls(f"{'problem' if finding.is_problem else 'warning'}: {finding.text}."), flush=True)

    if connector:
        report(*check_settings(settings, prefix))
    else:
        report(
            Finding(
                f"The connector's settings{'' if prefix else ' and topics'} were not checked. Give --connector", False
            )
        )
    if has_database:
        chosen, findings = check_databases(source, to, selection, settings if connector else None, publication)
        report(*findings)
    else:
        chosen = checked_tables({prefix: tables})[prefix] if tables else []
    report(*check_tables(settings, chosen))
    if prefix:
        with connection.transport() as transport:
            if not has_database and not tables:
                with connection.admin() as admin:
                    topics = [topic for topic in admin.list_topics() if topic.startswith(f"{prefix}.")]
                names = (topic.removeprefix(f"{prefix}.") for topic in topics)
                chosen = sorted(name for name in names if "." in name and not selection.excludes(name))
            domain = connection.domain
            read = DomainTopicList(domain, connection.bootstrap_servers, client).look_up(transport)
            if read is None:
                report(Finding(f"The topics of domain {domain!r} are unknown until its sequencer has run", False))
            elif read.topic_by not in (None, "topic"):
                report(Finding(f"Domain {domain!r} has topic_by={read.topic_by}. Use a domain with topic_by=topic"))
            report(*check_topics(transport, prefix, chosen, None if read is None else read.names))
    print(f"Tables checked: {len(chosen)}. Problems: {problems}.")
    if problems:
        raise typer.Exit(1)


def _read(name: str) -> str:
    if name == "-":
        return text_of(sys.stdin.buffer, "standard input")
    return read_text(name, "the connector's settings")
