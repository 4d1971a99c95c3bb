"""`totalorder service`: the commands for the replicas of a Service."""

from collections.abc import Iterable, Iterator
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.federation import source_of
from totalorder.cli.options import (
    DEFAULT_BOOTSTRAP_SERVERS,
    DEFAULT_DOMAIN,
    BootstrapServers,
    Domain,
    Json,
    Kafka,
    json_line,
    kafka_settings,
    notice_if_slow,
    printable,
)

if TYPE_CHECKING:
    from totalorder.service.comparison.channel import Report
    from totalorder.service.comparison.commands import Comparison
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
_NO_RESPONSE = (
    "A replica responds only if it runs with this `own_topic`, has caught up and is not held. See "
    "docs/operations/replicas.md"
)

Name = Annotated[str, typer.Argument(metavar="NAME", help="The service's name.")]
Topic = Annotated[str, typer.Option("--topic", metavar="TOPIC", help="The service's own_topic.")]
Timeout = Annotated[
    float, typer.Option("--timeout", min=0.1, metavar="SECONDS", help="Give up on a replica that is silent this long.")
]
Federation = Annotated[
    str | None, typer.Option("--federation", metavar="FILE", help="Include the replicas at all sites of this file.")
]
Home = Annotated[
    str | None,
    typer.Option("--home", metavar="SITE", help="With --federation: the site to publish to.  [default: the first]"),
]


def register(app: typer.Typer) -> None:
    """Add the command group."""
    group = typer.Typer(rich_markup_mode=None, no_args_is_help=True)
    group.command("compare", help=_COMPARE_HELP)(compare)
    group.command("check-backup", help=_CHECK_HELP)(check_backup)
    group.command("switch", help=_SWITCH_HELP)(switch)
    group.command("resume-outputs", help=_RESUME_HELP)(resume_outputs)
    app.add_typer(group, name="service", help="Compare, add or upgrade the replicas of a service.")


def compare(
    name: Name,
    topic: Topic,
    replicas: Annotated[
        str, typer.Option("--replicas", metavar="ID,…", show_default=False, help="Compare only these subscriber ids.")
    ] = "",
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    as_json: Json = False,
) -> None:
    """Runs a comparison, and prints its result."""
    where = source_of(federation, domain, bootstrap_servers, kafka_settings(kafka))
    chosen = replicas.replace(",", " ").split()

    from totalorder.service.comparison import commands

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
    topic: Topic,
    database: Annotated[str, typer.Option("--database", metavar="URL", help="The copy, as a SQLAlchemy URL.")],
    replica: Annotated[str, typer.Option("--replica", metavar="NAME", help="The new replica's name, such as us.")],
    federation: Federation = None,
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    as_json: Json = False,
) -> None:
    """Checks a restored database, and prints how to start a replica on it."""
    where = source_of(federation, domain, bootstrap_servers, kafka_settings(kafka))

    from totalorder.service.comparison import backups

    source = backups.check_backup(name, topic, database, replica, **where)
    if as_json:
        print(json_line({"replica": replica, "initial": f"stored:{source}"}))
    else:
        _print([f'This is a copy of {source}. Start the service with replica="{replica}", initial="stored:{source}"'])


def switch(
    name: Name,
    topic: Topic,
    rules: Annotated[int, typer.Option("--to", min=1, metavar="N", help="The number of the new rules.")],
    force: Annotated[
        bool, typer.Option("--force", help="Switch although some replicas are silent or lack the code. They then wait.")
    ] = False,
    timeout_s: Timeout = 30.0,
    federation: Federation = None,
    home: Home = None,
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    as_json: Json = False,
) -> None:
    """Switches the rules, and prints which replicas have confirmed that."""
    where = source_of(federation, domain, bootstrap_servers, kafka_settings(kafka))

    from totalorder.service.comparison import commands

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
    after: Annotated[int, typer.Option("--after", min=0, metavar="N", help="The number of the last published output.")],
    domain: Domain = DEFAULT_DOMAIN,
    bootstrap_servers: BootstrapServers = DEFAULT_BOOTSTRAP_SERVERS,
    kafka: Kafka = None,
    as_json: Json = False,
) -> None:
    """Sets the progress of the outputs, and prints the earlier one."""
    from totalorder.service import progress

    earlier = progress.resume(name, after, domain, bootstrap_servers, kafka_settings(kafka))
    if as_json:
        print(json_line({"number": after, "earlier": earlier.number}))
    else:
        print(f"The outputs of {name} continue after number {after}. The progress was {earlier.number}.")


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
    if any(failure.startswith("No response") for failure in failures):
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
