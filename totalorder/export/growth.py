"""Turns the position of a service in one domain into the start of an export, so that the service can gain regions."""

from collections.abc import Collection
from contextlib import closing
from typing import Any

from totalorder.errors import Error, SettingsError, StateError
from totalorder.export.handover import hand_over, is_handed_over
from totalorder.export.limits import LOG
from totalorder.export.peers import home_of, read_membership
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import SourceDomain, domains_of, parse_any_position
from totalorder.export.state import TopicState
from totalorder.export.stored import Stored
from totalorder.export.topic import OrderedTopic
from totalorder.sequencer.wire.names import log_digest
from totalorder.sites.core.membership import NEVER, Absence, Membership
from totalorder.sites.core.position import AFTER_ALL, UNKNOWN_G, Cursor, FederationPosition
from totalorder.sites.federation import Federation
from totalorder.subscriber import Position, Reader
from totalorder.subscriber.live_position import AnyPosition, confirmed_of


def resolved_start(settings: ExportSettings, start: Any, *, resets: bool) -> Any:
    """Returns `start` in a form that the export's Subscriber accepts, or None if a saved position replaces it."""
    if not isinstance(start, Stored) and (settings.federation is None or not isinstance(start, AnyPosition)):
        return start
    with closing(OrderedTopic(settings)) as topic:
        if not resets and topic.read() is not None:
            LOG.info("resuming at the saved position, so --start is not used")
            return None

    domains = domains_of(settings)
    if settings.federation is None:
        assert isinstance(start, Stored)
        return _of_service(start, domains[""], settings.start_timeout_s)

    federation = Federation.load(settings.federation)
    membership = read_membership(federation, [home_of(settings, federation)])
    if isinstance(start, Stored):
        rows = start.rows().values()
        if (site := _site_of(rows, domains, membership)) is None:
            raise start.missing(f"a site of federation {federation.name!r}")
        position = _of_service(start, domains[site], settings.start_timeout_s)
    else:
        if (site := _site_of([confirmed_of(start)], domains, membership)) is None:
            raise SettingsError(
                f"Position belongs to another domain: {start} is from none of the export's sites",
                remedy="Use a position of one of them, or of the federation",
            )
        position = _stamped(start, domains[site])

    converted = converted_position(position, site, domains, membership)
    LOG.info("starting after %s, which is %s in the federation", position, converted)
    return converted


def continue_database(settings: ExportSettings, start: Stored, state: TopicState) -> None:
    """Hands a database over to a topic that starts where it ends. It does nothing if that is done.

    A failure is only logged. The export does not depend on the database, and the service refuses it.
    """
    try:
        if start.rows() and not is_handed_over(start, settings, state.topic_id):
            hand_over(start, _at_origin(settings, start, state), settings, state.topic_id, 0)
    except Error as error:
        LOG.warning("the database of %r cannot continue with %s: %s", start, settings.to, error)


def _at_origin(settings: ExportSettings, start: Stored, state: TopicState) -> Position:
    """Returns the database's position. Raises Error if an exported event lies between it and the topic's start."""
    if state.since or state.origin is None:
        raise _mismatch(settings, "was reset, changed or copied")
    origin = parse_any_position(state.origin)
    domains = domains_of(settings)

    site = ""
    if isinstance(origin, FederationPosition):
        starts = {cursor.log: cursor for cursor in origin.cursors if cursor.g != UNKNOWN_G}
        cursors = [starts[log] for row in start.rows().values() if (log := log_digest(row.log)) in starts]
        if len(starts) != 1 or not cursors:
            raise _mismatch(settings, "starts in another order")
        site, origin_g = cursors[0].site, cursors[0].g
    else:
        origin_g = confirmed_of(origin).g

    source = domains[site]
    position = _of_service(start, source, settings.start_timeout_s)
    first, last = sorted((position, position.at(origin_g)))
    where: dict[str, Any] = {"domain": source.domain, "bootstrap_servers": source.servers, "kafka": source.kafka}
    topics = sorted(source.choice.topics) or None
    with Reader(topics, pattern=source.choice.pattern, start=first, until=last, warn_unseen=False, **where) as reader:
        if next(iter(reader), None) is not None:
            raise _mismatch(settings, f"starts after {position.at(origin_g)}, and the database is at {position}")
    return position


def _mismatch(settings: ExportSettings, what: str) -> StateError:
    return StateError(
        f"Target does not match the database: {settings.to} {what}",
        remedy="Stop all services at the same event, or give this one an export of its own",
    )


def converted_position(
    position: Position, site: str, sites: Collection[str], membership: Membership
) -> FederationPosition:
    """Returns the same point in the order of `sites`, which is that of `site` alone while the others never counted.

    Their events all follow the point, because they are postponed until a rejoin that has not been announced.
    """
    for other in sorted({*sites} - {site}):
        if other not in membership.members:
            raise SettingsError(f"Site has not joined: {other!r}", remedy="Run `totalorder sites join --sealed`")
        if membership.absences(other) != (Absence(0, NEVER),):
            raise SettingsError(
                f"Position belongs to one domain: {position} does not show which events of site {other!r} precede it",
                remedy="It converts only while all other sites have joined with `sites join --sealed`, and none has "
                "rejoined. If another region has an export, copy its topic with `--catch-up-from SITE`",
            )

    starts = dict.fromkeys(sorted(sites), UNKNOWN_G) | {site: position.g}
    cursors = tuple(Cursor(name, log_digest(membership.members[name].log), g, 0) for name, g in starts.items())
    return FederationPosition(membership.name, 0, AFTER_ALL, 0, 0, cursors)


def _site_of(positions: Collection[Position], sites: Collection[str], membership: Membership) -> str | None:
    logs = {position.log for position in positions}
    found = [site for site, member in membership.members.items() if site in sites and member.log in logs]
    if len(found) > 1:
        raise SettingsError(
            f"Stored position is ambiguous: the database has the id at the sites {' and '.join(sorted(found))}",
            remedy="Delete the row in totalorder_positions that is no longer in use",
        )
    return found[0] if found else None


def _stamped(position: AnyPosition, source: SourceDomain) -> Position:
    """A Reader waits for a live position's stamp, and refuses a position from a lost history."""
    where: dict[str, Any] = {"domain": source.domain, "bootstrap_servers": source.servers, "kafka": source.kafka}
    with Reader(sorted(source.choice.topics), start=position, warn_unseen=False, **where) as reader:
        return confirmed_of(reader.position)


def _of_service(start: Stored, source: SourceDomain, timeout_s: float) -> Position:
    service, who = start.service(source.domain, source.servers, source.kafka, timeout_s), f"subscriber {start.id!r}"
    if unexported := sorted(topic for topic in service.choice.topics if not source.choice.selects(topic)):
        raise SettingsError(
            f"Service has other topics: {who} reads {unexported[0]}, which this export does not",
            remedy="Export all its topics. If it reads another region's ordered topic, add `--catch-up-from SITE`",
        )
    if not service.is_stopped:
        raise StateError(
            f"Service may be running: the last process of {who} has not reported that it closed. Events that it "
            "handles from now on would take effect twice",
            remedy="Stop all its replicas, and then copy the database. If one was killed, start and stop it once",
        )
    if not service.is_current:
        raise StateError(
            f"Database is out of date: {who} has advanced since this copy was made, so the regions would start at "
            "different points",
            remedy="Copy the database again, now that the service is stopped",
        )
    return service.position
