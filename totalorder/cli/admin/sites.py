"""`totalorder sites`: joins, seals, rejoins and removes the sites of a federation, and shows their state."""

import json
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import Json, notice_if_slow, option, printable

if TYPE_CHECKING:
    from totalorder.sites.admin import FederationAdmin, SealPlan

FederationFile = Annotated[str, option("--federation FILE", "The federation file.", envvar="TOTALORDER_FEDERATION")]
Name = Annotated[str, typer.Argument(help="The name of the site.")]
Timeout = Annotated[float, option("--timeout SECONDS", "Wait this long for a site.", min=0.1)]
_SEAL_HELP = """Postpone a dead site's later events, so that subscribers stop waiting for it.

The site's events that no survivor has read are applied at its rejoin, or lost with the site's data. By default, a
Service has confirmed none of them. A seal can undo what other subscribers have confirmed, such as payments. It cannot
be changed, and waiting loses nothing. Run it with --check first.
"""
_EFFECTS = {
    "beyond": "stops with Contradiction: it has read an event at slice time {time_ms}, beyond the seal",
    "short": "stops with EventsLost: it has read {site} only through slice time {time_ms}",
    "unstamped": "waits until the job of {site} has stamped the events after slice time {time_ms}",
    "unsure": "may stop: it died while it read {site}, and has stored slice time {time_ms} or later. Start it first",
    "unseen": "was not checked, because its home is unreachable. It stops if it has delivered beyond the seal",
}


def register(app: typer.Typer) -> None:
    """Add the group."""
    group = typer.Typer(no_args_is_help=True, rich_markup_mode=None)
    group.command("join", help="Make every site of the file a member. Run it again after adding a site.")(join)
    group.command("status", help="Show each site's state. Exits with 1 if a site needs attention.")(status)
    group.command("seal", help=_SEAL_HELP, short_help="Stop waiting for a dead site. It can undo writes.")(seal)
    group.command("rejoin", help="Bring a sealed site back. Its postponed events enter the order then.")(rejoin)
    group.command("leave", help="Seal a drained site for good, so that its cluster can be deleted.")(leave)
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


def join(
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
    sealed: Annotated[
        bool,
        option(
            "--sealed",
            "Keep new sites out of the order until `sites rejoin`, so that all subscribers add them at one "
            "point. In a new federation, the site with the lowest rank is not sealed.",
        ),
    ] = False,
) -> None:
    """Create the membership topics and write the members."""
    from totalorder.sites.admin import create_membership_topic

    with _admin(federation, timeout_s) as admin:
        new = admin.join(create_membership_topic, sealed=sealed)
    print(f"Joined: {', '.join(new)}" if new else "All sites are members.")
    for site in filter(admin.membership.is_sealed, new):
        print(f"Site {site} is sealed. Add it to all subscribers, and then run `totalorder sites rejoin {site}`.")


def status(federation: FederationFile = "sites.toml", timeout_s: Timeout = 20.0, as_json: Json = False) -> None:
    """Print one line for each site, and then the problems and warnings."""
    with _admin(federation, timeout_s) as admin:
        found = admin.status()
    width = max(len("SITE"), *(len(site.site) for site in found))
    if not as_json:
        print(f"{'SITE':<{width}}  RANK  STATE        NEWEST SLICE   BEHIND")
    for site in found:
        if as_json:
            print(json.dumps(asdict(site)))
            continue
        times = "" if site.behind_ms is None else f"{site.newest_ms:<13}  {site.behind_ms:,} ms"
        seal = "" if site.sealed_ms is None else f"  (sealed at {site.sealed_ms})"
        print(f"{site.site:<{width}}  {site.rank:>4}  {site.state:<11}  {times}{seal}".rstrip())
    problems = [site.problem for site in found if site.problem]
    warnings = [f"Warning: {warning}" for site in found for warning in site.warnings]
    if (problems or warnings) and not as_json:
        print("", *(printable(line.encode()) for line in (*problems, *warnings)), sep="\n")
    if problems:
        raise typer.Exit(1)


def seal(
    name: Name,
    at: Annotated[
        int | None,
        option(
            "--at SLICE_TIME",
            "The last slice time that keeps its place. Default: the site's newest slice, or if the site is "
            "unreachable, a time that stops the fewest subscribers and keeps every event that one has read.",
            min=0,
        ),
    ] = None,
    absent: Annotated[
        list[str] | None, option("--without SITE", "Another site that is down and will be sealed next.")
    ] = None,
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
    check: Annotated[
        bool, option("--check", "Change nothing, and name the ids that would stop. Exits with 1 if any.")
    ] = False,
    force: Annotated[
        bool, option("--force", "Seal without a majority. Use it only if the other side has stopped.")
    ] = False,
) -> None:
    """Write the seal at all other sites."""
    with _admin(federation, timeout_s) as admin:
        with notice_if_slow(f"checking site {name} and its subscribers … (Ctrl-C stops)"):
            plan = admin.plan_seal(name, at, absent=absent or (), force=force)
        if not check:
            admin.write_seal(name, plan)
    print(f"Site {name} {'would be' if check else 'is'} sealed at slice time {plan.time_ms}.")
    if not _report(name, plan) and check:
        raise typer.Exit(1)


def _report(site: str, plan: "SealPlan") -> bool:
    """Print the seal's effects, and return whether all ids at the reachable sites are known to continue."""
    if plan.effects is None:
        return False

    for effect in plan.effects:
        print(f"Id {printable(effect.id.encode())} {_EFFECTS[effect.kind].format(site=site, time_ms=effect.time_ms)}.")
    if any(effect.kind != "unseen" for effect in plan.effects):
        print("An export that lacks events gets them with `export --catch-up-from SITE`.")
        print("If no region has them, one continues with `export --on-lost skip`. See docs/operations/seals.md.")
        return False
    print("All ids at the reachable sites continue. Readers have no id, and were not checked.")
    return True


def rejoin(
    name: Name,
    delay_s: Annotated[float, option("--delay SECONDS", "How soon the rejoin takes effect.", min=5, max=3600)] = 15.0,
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
    force: Annotated[bool, option("--force", "Rejoin although an id does not read the site.")] = False,
) -> None:
    """Write the rejoin at all sites."""
    with _admin(federation, timeout_s) as admin:
        print(f"Site {name} rejoins at slice time {admin.rejoin(name, round(delay_s * 1000), force=force)}.")


def leave(
    name: Name,
    federation: FederationFile = "sites.toml",
    timeout_s: Timeout = 20.0,
    force: Annotated[
        bool, option("--force", "Give up the site's postponed events, and the ids that still need it.")
    ] = False,
) -> None:
    """Wait until the site is drained, and write its last seal."""
    with _admin(federation, timeout_s) as admin, notice_if_slow(f"waiting until site {name} is drained …"):
        time_ms = admin.leave(name, force=force)
    print(f"Site {name} has left at slice time {time_ms}. Delete it from the federation file and from all topic lists.")
