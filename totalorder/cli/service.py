"""`totalorder service`: the commands for the replicas of a Service."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import asdict
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.federation import source_of
from totalorder.cli.options import DEFAULT_CONNECTION, Connection, Json, json_line, notice_if_slow, option, printable

if TYPE_CHECKING:
    from totalorder.service.commands.channel import Report
    from totalorder.service.commands.comparison import Comparison
    from totalorder.service.comparison.hashes import Difference

_COMPARE_HELP = """Check that all replicas have the same rows, and list the keys that differ.

Each replica hashes its tables at the same point of the order, while it continues to serve. The exit code is 0 only if
there are at least two, and all have responded and are equal.
"""
_SWITCH_HELP = """Make all replicas apply new rules from the same event on.

It first checks that every replica has the code. The exit code is 0 only if all have confirmed the switch.
"""
_CHECK_HELP = """Check that a new replica can start on a restored backup, and print its arguments.

It changes nothing. The replica's start checks that Kafka still has the events since the backup.
"""
_RESUME_HELP = """Let the replicas publish their follow-up events again, after they have refused to continue.

The next one that is published has the number N + 1. A lower N repeats events, and a higher one skips some. In several
regions, give the domain and the brokers of the output_site.
"""
_FAIL_HELP = """Fail the event or timer at which a handler's error holds the replicas.

Every replica drops it, keeps it for `service kept`, and continues. The exit code is 0 only if none is still held there.
"""
_TRUST_HELP = """Declare that a replica which has stopped as differing is the right one.

It serves again, and the replicas that it differs from stop for good. Replace them with its backups.
"""
_KEPT_HELP = "List the events and timers that a service has dropped and kept, the oldest first."
_RETRY_HELP = """Apply kept events again, as new events at the end of the order.

Only this service gets them, and each at most once. One that is dropped again is kept under a new id.
"""
_DROP_HELP = "Delete kept events on every replica."
_NO_RESPONSE = "A replica responds only if it runs, has caught up and is not held. See docs/operations/replicas.md"
_SHOWN_BYTES = 100

Name = Annotated[str, typer.Argument(metavar="NAME", help="The service's name.")]
Ids = Annotated[list[str], typer.Argument(metavar="ID…", help="Ids that `service kept` has listed.")]
Topic = Annotated[str | None, option("--topic TOPIC", "The service's own_topic, while a replica runs 0.11.0.")]
Timeout = Annotated[float, option("--timeout SECONDS", "Give up on a replica that is silent this long.", min=0.1)]
Federation = Annotated[str | None, option("--federation FILE", "Include the replicas at all sites of this file.")]
Home = Annotated[str | None, option("--home SITE", "With --federation: the site to publish to.  [default: the first]")]


def register(app: typer.Typer) -> None:
    """Add the command group."""
    group = typer.Typer(rich_markup_mode=None, no_args_is_help=True)
    group.command("compare", help=_COMPARE_HELP)(compare)
    group.command("check-backup", help=_CHECK_HELP)(check_backup)
    group.command("switch", help=_SWITCH_HELP)(switch)
    group.command("resume-outputs", help=_RESUME_HELP)(resume_outputs)
    group.command("fail", help=_FAIL_HELP)(fail)
    group.command("trust", help=_TRUST_HELP)(trust)
    group.command("kept", help=_KEPT_HELP)(kept)
    group.command("retry", help=_RETRY_HELP)(_releasing("retry"))
    group.command("drop", help=_DROP_HELP)(_releasing("drop"))
    app.add_typer(group, name="service", help="Compare, add, repair or upgrade the replicas of a service.")


def compare(
    name: Name,
    topic: Topic = None,
    replicas: Annotated[str, option("--replicas ID,…", "Compare only these subscriber ids.", show_default=False)] = "",
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Runs a comparison, and prints its result."""
    where = source_of(federation, connection.arguments)
    chosen = replicas.replace(",", " ").split()

    from totalorder.service.commands import comparison as commands

    with notice_if_slow(f"Waiting for the replicas of {name} …"):
        comparison = commands.compare(name, topic, timeout_s=timeout_s, replicas=chosen, home=home, **where)

    if as_json:
        findings = asdict(comparison.findings)
        rows = findings.pop("rows")
        reports = {
            replica: _object(each) | {"rows": rows.get(replica)} for replica, each in comparison.replicas.items()
        }
        print(json_line({"verdict": comparison.verdict, "replicas": reports, **findings}))
    else:
        _print(_comparison_lines(comparison))
    raise typer.Exit(0 if comparison.verdict == "equal" else 1)


def check_backup(
    name: Name,
    database: Annotated[str, option("--database URL", "The copy, as a SQLAlchemy URL.")],
    replica: Annotated[str, option("--replica NAME", "The new replica's name, such as us.")],
    topic: Topic = None,
    federation: Federation = None,
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Checks a restored database, and prints how to start a replica on it."""
    where = source_of(federation, connection.arguments)

    from totalorder.service.commands import backups

    source = backups.check_backup(name, topic, database, replica, **where)
    if as_json:
        print(json_line({"replica": replica, "initial": f"stored:{source}"}))
    else:
        _print([f'This is a copy of {source}. Start the service with replica="{replica}", initial="stored:{source}"'])


def switch(
    name: Name,
    rules: Annotated[int, option("--to N", "The number of the new rules.", min=1)],
    topic: Topic = None,
    force: Annotated[
        bool, option("--force", "Switch although some replicas are silent or lack the code. They then wait.")
    ] = False,
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Switches the rules, and prints which replicas have confirmed that."""
    where = source_of(federation, connection.arguments)

    from totalorder.service.commands import comparison as commands

    with notice_if_slow(f"Waiting for the replicas of {name} …"):
        reports = commands.switch(name, topic, rules, force=force, timeout_s=timeout_s, home=home, **where)

    pending = [replica for replica, report in reports.items() if report.rules < rules]
    if as_json:
        objects = {replica: _object(report) for replica, report in reports.items()}
        print(json_line({"rules": rules, "unconfirmed": pending, "replicas": objects}))
    elif pending:
        print(f"Switched to the rules {rules}, but not confirmed by {', '.join(pending)}.")
        print(f"Each applies the events after the switch only once it runs code with rules={rules}.")
        _print(_replica_line(report) for report in reports.values() if report.replica in pending and report.failure)
    else:
        print(f"The rules {rules} are in force on {', '.join(reports)}.")
    raise typer.Exit(1 if pending else 0)


def resume_outputs(
    name: Name,
    after: Annotated[int, option("--after N", "The number of the last published output.", min=0)],
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Sets the progress of the outputs, and prints the earlier one."""
    from totalorder.service.bookkeeping import progress

    earlier = progress.resume(name, after, connection.domain, connection.bootstrap_servers, connection.settings)
    if as_json:
        print(json_line({"number": after, "earlier": earlier.number}))
    else:
        print(f"The outputs of {name} continue after number {after}. The progress was {earlier.number}.")


def fail(
    name: Name,
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    connection: Connection = DEFAULT_CONNECTION,
) -> None:
    """Publishes a verdict, and prints whether the replicas have continued."""
    where = source_of(federation, connection.arguments)

    from totalorder.service.commands import history as commands

    with notice_if_slow(f"Waiting for the replicas of {name} …"):
        failure, held = commands.fail(name, timeout_s=timeout_s, home=home, **where)

    if not held:
        _print([f"Failed {failure.label}. It is kept as {failure.id:016x}, and the replicas continue."])
        return
    _print([f"Published a verdict for {failure.label}, but these replicas are still held there: {', '.join(held)}."])
    print("A verdict does not count if another replica has applied the event. Then fix the cause on these.")
    raise typer.Exit(1)


def trust(
    name: Name,
    replica: Annotated[str, option("--replica ID", "Its subscriber id, such as ledger.eu.")],
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    connection: Connection = DEFAULT_CONNECTION,
) -> None:
    """Reverses a dispute."""
    where = source_of(federation, connection.arguments)

    from totalorder.service.commands import history as commands

    with notice_if_slow(f"Waiting for {replica} …"):
        serves = commands.trust(name, replica, timeout_s=timeout_s, home=home, **where)
    _print([f"{replica} serves again." if serves else f"Published the decision, but {replica} has not confirmed it."])
    raise typer.Exit(0 if serves else 1)


def kept(
    name: Name,
    database: Annotated[str, option("--database URL", "A replica's, as a SQLAlchemy URL.")],
    as_json: Json = False,
) -> None:
    """Prints a line for each kept event."""
    from totalorder.cli.subscribe import bytes_field
    from totalorder.service.commands import history as commands

    for row in commands.kept_events(name, database):
        key, value = row.pop("record_key"), row.pop("record_value")
        if as_json:
            print(json_line(row | bytes_field("key", key) | bytes_field("value", value)))
            continue
        when = datetime.fromtimestamp(min(max(row["time_ms"], 0) // 1000, 1 << 37), UTC)
        _print([f"{row['id']}  {when:%FT%TZ}  {row['topic']}  {row['kind']}: {row['reason']}"])
        print(f"  {'null' if value is None else printable(value[:_SHOWN_BYTES])}")


def _releasing(kind: str) -> Callable[..., None]:
    def release(
        name: Name,
        ids: Ids,
        federation: Federation = None,
        home: Home = None,
        connection: Connection = DEFAULT_CONNECTION,
    ) -> None:
        where = source_of(federation, connection.arguments)

        from totalorder.service.commands import history as commands

        commands.release_kept(name, kind, ids, home=home, **where)
        print(f"Published a {kind} for each id. An id that is not kept has no effect.")

    return release


def _object(report: "Report") -> dict[str, object]:
    if report.failure:
        return {"failure": report.failure}
    return report.model_dump(include={"code_version", "rules", "known_rules"})


def _print(lines: Iterable[str]) -> None:
    for line in lines:
        print(printable(line.encode(errors="backslashreplace")))


def _replica_line(report: "Report", rows: dict[str, int] | None = None, width: int = 0) -> str:
    facts = [] if rows is None else [f"{sum(rows.values()):,} rows"]
    facts.append(f"rules {report.rules}")
    if report.code_version:
        facts.append(f"code {report.code_version}")
    return f"  {report.replica:<{width}}  {report.failure or ', '.join(facts)}"


def _comparison_lines(comparison: "Comparison") -> Iterator[str]:
    findings, reports = comparison.findings, comparison.replicas
    failures = [report.failure for report in reports.values() if report.failure]
    if findings.tables:
        yield f"The replicas differ in {', '.join(findings.tables)}."
    elif comparison.verdict == "equal":
        yield f"All {len(reports)} replicas are equal."
    elif len(reports) == 1:
        yield "Not compared: there is only one replica. For those of other regions, add --federation."
    else:
        others = f" The other {len(findings.rows)} are equal." if len(findings.rows) > 1 else ""
        yield f"Incomplete: {len(failures)} of {len(reports)} replicas could not be compared.{others}"

    for replica, report in reports.items():
        yield _replica_line(report, findings.rows.get(replica), max(map(len, reports)))
    if any(report.is_silent for report in reports.values()):
        yield _NO_RESPONSE

    if findings.differences:
        yield ""
        yield from map(_difference_line, findings.differences)
    elif findings.tables:
        yield "No keys were found: later events have overwritten those rows, or a replica has failed. Compare again."
    if findings.has_more:
        yield f"More rows differ than these {len(findings.differences)}."


def _difference_line(difference: "Difference") -> str:
    versions = " ≠ ".join(" = ".join(replicas) for replicas in difference.versions)
    if len(difference.versions) == 1:
        versions = f"in {', '.join(difference.versions[0])}"
    missing = f"; missing in {', '.join(difference.missing)}" if difference.missing else ""
    return f"{difference.table} ({difference.key}): {versions}{missing}"
