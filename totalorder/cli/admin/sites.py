"""`totalorder sites`: joins, seals and rejoins the sites of a federation, and shows their state."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import Json, notice_if_slow, printable

if TYPE_CHECKING:
    from totalorder.sites.admin import FederationAdmin

FederationFile = Annotated[
    str, typer.Option("--federation", metavar="FILE", envvar="TOTALORDER_FEDERATION", help="The federation file.")
]
Name = Annotated[str, typer.Argument(help="The name of the site.")]
Timeout = Annotated[float, typer.Option("--timeout", min=0.1, metavar="SECONDS", help="Wait this long for a site.")]


def register(app: typer.Typer) -> None:
    """Add the group."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    group.command("join", help="Make every site of the file a member. Run it again after adding a site.")(join)
    group.command("status", help="Show each site's state. Exits with 1 if a site needs attention.")(status)
    group.command("seal", help="Postpone a dead site's later events, so that subscribers stop waiting for it.")(seal)
    group.command("rejoin", help="Bring a sealed site back. Its postponed events enter the order then.")(rejoin)
    app.add_typer(group, name="sites", help="Manage a federation: one order over several Kafka clusters.")


@contextmanager
def _admin(path: str, timeout_s: float) -> Iterator["FederationAdmin"]:
    from totalorder.sites.admin import FederationAdmin
    from totalorder.sites.federation import Federation
    from totalorder.sites.session.threads import KafkaLinks

    federation = Federation.load(path)
    with closing(KafkaLinks(federation)) as links:
        with notice_if_slow(f"waiting for the sites of federation {federation.name} … (Ctrl-C stops)"):
            admin = FederationAdmin(federation, links, timeout_s)
        yield admin


def join(federation: FederationFile = "sites.toml", timeout_s: Timeout = 20.0) -> None:
    """Create the membership topics and write the members."""
    from totalorder.sites.admin import create_membership_topic

    with _admin(federation, timeout_s) as admin:
        new = admin.join(create_membership_topic)
    print(f"Joined: {', '.join(new)}" if new else "All sites are members.")


def status(federation: FederationFile = "sites.toml", timeout_s: Timeout = 20.0, as_json: Json = False) -> None:
    """Print one line for each site, and its problem if it has one."""
    with _admin(federation, timeout_s) as admin:
        found = admin.status()
    newest_ms = max((site.newest_ms for site in found if site.newest_ms is not None), default=0)
    width = max(len("SITE"), *(len(site.site) for site in found))
    if not as_json:
        print(f"{'SITE':<{width}}  RANK  STATE        NEWEST SLICE   BEHIND")
    for site in found:
        behind_ms = None if site.newest_ms is None else newest_ms - site.newest_ms
        if as_json:
            print(json.dumps(asdict(site) | {"behind_ms": behind_ms}))
            continue
        times = "" if behind_ms is None else f"{site.newest_ms:<13}  {behind_ms:,} ms"
        seal = "" if site.sealed_ms is None else f"  (sealed at {site.sealed_ms})"
        print(f"{site.site:<{width}}  {site.rank:>4}  {site.state:<11}  {times}{seal}".rstrip())
    problems = [site.problem for site in found if site.problem]
    if problems and not as_json:
        print("", *(printable(problem.encode()) for problem in problems), sep="\n")
    if problems:
        raise typer.Exit(1)


def seal(
    name: Name,
    at: Annotated[
        int | None,
        typer.Option(
            "--at",
            min=0,
            metavar="SLICE_TIME",
            help="The last slice time that keeps its place. Default: the site's newest slice, or if the site is "
            "unreachable, the latest that a subscriber has read.",
        ),
    ] = None,
    absent: Annotated[
        list[str] | None,
        typer.Option("--without", metavar="SITE", help="Another site that is down and will be sealed next."),
    ] = None,
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
) -> None:
    """Write the seal at all other sites."""
    with _admin(federation, timeout_s) as admin:
        print(f"Site {name} is sealed at slice time {admin.seal(name, at, absent=absent or ())}.")


def rejoin(
    name: Name,
    delay_s: Annotated[
        float,
        typer.Option("--delay", min=5, max=3600, metavar="SECONDS", help="How soon the rejoin takes effect."),
    ] = 15.0,
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
) -> None:
    """Write the rejoin at all sites."""
    with _admin(federation, timeout_s) as admin:
        print(f"Site {name} rejoins at slice time {admin.rejoin(name, round(delay_s * 1000))}.")
