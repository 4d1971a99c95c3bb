"""`totalorder check`: tests the sequencer's settings against Kafka and the checkpoint, and changes nothing."""

from collections.abc import Iterable
from dataclasses import asdict
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import typer

from totalorder.cli.jobs.options import SEQUENCER, ConfigFile, command_of, given_flags, shared_options
from totalorder.cli.options import Json, escape_controls, json_line, option

if TYPE_CHECKING:
    from totalorder.streaming.driver.diagnosis import Diagnosis

_HELP = """Test whether the sequencer can run, without changing anything.

It checks the connection, the broker version, the permissions, the topics and the checkpoint. It then prints the topics
to create and, if a permission is missing, the ACLs. Give it the sequencer's settings and login, as for `sequence`.

The exit code is 1 if a check fails. Warnings do not change it.
"""
_ADDITIONS = {
    "live-subscriber": ", in addition to a subscriber's",
    "group-subscriber": ", which has group_id (--group), in addition to a subscriber's",
    "export": " on the ordered topic's cluster, in addition to a live subscriber's",
    "worker": " of a service, in addition to a live subscriber's",
    "service": ", whose export= names an export of this domain. A subscriber of this domain has them already",
}


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("check", short_help="Test whether the sequencer can run.", cls=command_of(), help=_HELP)(run)


@shared_options(*SEQUENCER, "replication_factor", "topic_configs", "spark")
def run(
    config: ConfigFile = None,
    acls: Annotated[bool, option("--acls", "Print the ACLs even if no permission is missing.")] = False,
    exports: Annotated[
        list[str] | None,
        option(
            "--export-to TOPIC", "Also print the ACLs of an export to this topic. Repeatable.  [default: a placeholder]"
        ),
    ] = None,
    groups: Annotated[
        list[str] | None,
        option(
            "--group NAME",
            "Also print the ACL of a subscriber that replaces this consumer group. Repeatable.  "
            "[default: a placeholder]",
        ),
    ] = None,
    as_json: Json = False,
    **shared: Any,
) -> None:
    """Loads the settings, with flags taking precedence, and runs the checks."""
    given = given_flags(locals(), without=("config", "acls", "exports", "groups", "as_json"))
    from totalorder.config import load_settings

    settings = load_settings(config, given, command="check")
    from totalorder.jobs.topics.permissions import READ, WRITE, Acl, GroupAcl, export_acls, service_acls
    from totalorder.streaming.driver.diagnosis import diagnose
    from totalorder.streaming.recover import _store

    found = diagnose(settings, partial(_store, settings, check=True))
    found.acls["group-subscriber"] = [GroupAcl((READ,), tuple(groups or ["GROUP"]))]
    found.acls["export"] = [acl for name in exports or ["ORDERED_TOPIC"] for acl in export_acls(name)]
    found.acls["worker"] = service_acls(settings.own_topics)
    found.acls["service"] = [Acl((READ, WRITE), (settings.own_topics.positions,))]
    if as_json:
        print(json_line(_as_json(found)))
    else:
        with_acls = acls or found.lacks_permission or bool(exports or groups)
        print(escape_controls("\n".join(_lines(found, with_acls=with_acls, pattern=settings.topic_pattern))))
    if found.failures:
        raise typer.Exit(1)


def _as_json(found: "Diagnosis") -> dict[str, Any]:
    return {
        "ok": not found.failures,
        "findings": [finding._asdict() for finding in found.findings],
        "topics": [asdict(topic) for topic in found.topics],
        "acls": {role: [acl._asdict() for acl in needed] for role, needed in found.acls.items()},
    }


def _lines(found: "Diagnosis", *, with_acls: bool, pattern: str | None) -> Iterable[str]:
    for finding in found.findings:
        status = finding.status.upper() if finding.status == "failed" else finding.status
        yield f"{status:<8} {finding.check:<15} {finding.text}"
    if found.topics or with_acls:
        yield "\n# Add --bootstrap-server and --command-config to each command."
    if found.topics:
        yield "\n# Internal topics. The job creates them itself if it has the Create permission."
        yield from (topic.command for topic in found.topics)
    for role, needed in found.acls.items() if with_acls else ():
        yield f"\n# ACLs for the role {role}{_ADDITIONS.get(role, '')}. Replace the user name."
        yield from (acl.command(f"User:{role}") for acl in needed)
    if with_acls and pattern:
        yield f"\n# Later topics that match {pattern} need the same ACLs. See --resource-pattern-type prefixed."
    count = f"{found.failures} {'check' if found.failures == 1 else 'checks'} failed"
    yield f"\n{count if found.failures else 'The sequencer can run'}. Nothing was changed."
