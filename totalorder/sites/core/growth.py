"""How an id adds the sites that have joined since its last start, at the same point as all other ids.

A site that joins sealed at time 0 has no event in the order before its rejoin. An id can therefore add it at any
earlier position. A site that is added later starts with the events that are new then, which differ for each replica.
"""

from collections.abc import Collection, Iterable
from dataclasses import replace

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.names import log_digest
from totalorder.sites.core.membership import Membership
from totalorder.sites.core.position import UNKNOWN_G, Cursor, FederationPosition
from totalorder.sites.core.schedule import Schedule, Topics, all_topics


def bare_topics(names: Iterable[str]) -> set[str]:
    """Return the topics that are named for all sites, as "orders" or "*/orders"."""
    return {topic for name in names if "/" not in (topic := name.removeprefix("*/"))}


def add_new_sites(
    position: FederationPosition, schedule: Schedule, topics: Topics, membership: Membership, delivered_ms: int
) -> tuple[FederationPosition, Schedule]:
    """Add each site of `topics` that is not read yet, if its first event lies after `position` and `delivered_ms`."""
    cursors = {cursor.site: cursor for cursor in position.cursors}
    starts = {cursor.site for phase in schedule for cursor in phase.starts}
    reading = all_topics(schedule).keys() & {*cursors, *starts}
    if len(reading) == 1 and _is_beyond_seal(cursors.get(min(reading)), position.time_ms, membership):
        return position, schedule

    for site in sorted(topics.keys() - reading):
        absences = membership.absences(site)
        if absences and not absences[0].sealed_ms and max(position.time_ms, delivered_ms) < absences[0].rejoined_ms:
            cursors[site] = Cursor(site, log_digest(membership.members[site].log), UNKNOWN_G, 0)
            added = {site: topics[site]}
            schedule = tuple(one._replace(topics={**one.topics, **added}) if one.topics else one for one in schedule)
    return replace(position, cursors=tuple(cursors.values())), schedule


def add_service_topics(schedule: Schedule, services: Topics) -> Schedule:
    """Add the sites' empty `<domain>.services` to all phases that read those sites.

    A change of topics would take effect at another time in each region, and skip the events before it.
    """

    def extended(topics: Topics) -> Topics:
        return {site: names | services.get(site, frozenset()) for site, names in topics.items()}

    return tuple(phase._replace(topics=extended(phase.topics)) for phase in schedule)


def _is_beyond_seal(cursor: Cursor | None, time_ms: int, membership: Membership) -> bool:
    """A reader of one site ignores its seals, so it may have delivered events that are still postponed."""
    if cursor is None:
        return False
    return any(one.sealed_ms < cursor.last_ms and time_ms < one.rejoined_ms for one in membership.absences(cursor.site))


def check_no_late_site(before: Topics, topics: Topics, names: Collection[str], membership: Membership) -> None:
    """Raise SettingsError if only the federation file has added a site, whose earlier events the id would miss."""
    kept = sorted(topic for topic in bare_topics(names) if before and all(topic in old for old in before.values()))
    named = {name.partition("/")[0] for name in names if "/" in name}
    if not kept or not (late := sorted(topics.keys() - before.keys() - named)):
        return

    site = late[0]
    remedy = 'Rebuild this replica from another one, or with a new id and initial="earliest"'
    if not membership.absences(site):
        remedy = (
            f"If no subscriber of several sites reads {site!r} yet, stop its job, run `totalorder sites seal {site} "
            f"--at 0`, start all replicas with this file, and then start the job and run `totalorder sites rejoin "
            f"{site}`. Otherwise r{remedy[1:]}"
        )
    raise SettingsError(
        f"Site added too late: {site!r} has events in the order that this id has passed, so its replicas would differ",
        remedy=f'{remedy}. To receive only its new events, add "{site}/{kept[0]}" to the topics once. Add further '
        "sites with `totalorder sites join --sealed`",
    )


def check_no_unlisted_site(listed: Collection[str], topics: Topics, bare: set[str], membership: Membership) -> None:
    """Raise SettingsError if a site that joined sealed has a rejoin, and a bare topic name misses its events."""
    for site in sorted(membership.members.keys() - listed):
        absences = membership.absences(site)
        has_entered = bool(absences) and not absences[0].sealed_ms and not membership.is_sealed(site)
        if has_entered and (missed := sorted(topic for names in topics.values() for topic in bare & names)):
            raise SettingsError(
                f"Site missing from the file: {site!r} has joined, and this subscriber would miss its {missed[0]!r}",
                remedy=f"Add {site!r} to the federation file, and start again. To read only some sites, name them in "
                f'the topics, as in "{min(topics)}/{missed[0]}"',
            )
