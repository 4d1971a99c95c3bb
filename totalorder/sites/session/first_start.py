"""Finds where a federation's id starts that does not resume, and checks that it misses no event (docs/adr/0089)."""

from totalorder.kafka.transport import Transport
from totalorder.sites.core.growth import bare_topics
from totalorder.sites.core.position import UNKNOWN_G, FederationPosition
from totalorder.sites.core.schedule import Topics
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.stream import MergedStream
from totalorder.subscriber.session.resume.completeness import (
    check_complete,
    check_no_late_topics,
    check_not_compacted,
    has_events,
)
from totalorder.subscriber.session.resume.ordered_history import missing_in_export


def locate_start(stream: MergedStream, topics: Topics, *, has_row: bool) -> FederationPosition:
    """Return the position of `start` or `initial`. Raises EventsLost if the id needs events that it would miss."""
    options = stream.options
    point = options.first_point
    position = stream.locate(topics, "earliest" if point == "complete" else point)

    if options.needs_history(has_row=has_row):
        check_complete(options, _missing_at_sealed(stream, position) or _missing(stream, topics, position))
    return position


def check_added_topics(stream: MergedStream, former: Topics, topics: Topics) -> None:
    """Raise SettingsError if a restart adds a topic that has events, unless `initial` starts it at the present."""
    options = stream.options
    added = {site: names - former.get(site, frozenset()) for site, names in topics.items()}
    # The events of a site that has joined but is still sealed are postponed, so none of them is missed.
    sites = [site for site, names in added.items() if names and not stream.directory.membership.is_new(site)]
    if options.initial == "now" or not sites:
        return

    def with_events(site: str, client: KafkaSiteClient) -> list[str]:
        domain = stream.directory.federation.site(site).domain
        return [f"{site}/{name}" for name in added[site] if _has_events(client.transport, domain, name)]

    late = stream.directory.gather(sites, with_events, options.start_timeout_s)
    check_no_late_topics(options.id, [name for names in late.values() for name in names])


def _has_events(transport: Transport, domain: str, topic: str) -> bool:
    topic_by = "topic" if transport.partitions(topic) else "key"  # no grant shows the site's setting
    return has_events(transport, domain, topic, topic_by, lambda *_: None)


def _missing(stream: MergedStream, topics: Topics, position: FederationPosition) -> str:
    starts = {cursor.site: cursor.g for cursor in position.cursors if cursor.g != UNKNOWN_G}

    def check(site: str, client: KafkaSiteClient) -> str:
        if stream.options.first_point == "complete":
            check_not_compacted(client.transport, stream.options.id, topics[site])
        missing = client.missing_before(topics[site], starts[site])
        return missing or missing_in_export(client.transport, topics[site], lambda *_: None)

    missing = stream.directory.gather(starts, check, stream.options.start_timeout_s)
    return "; ".join(f"{what}, at site {site!r}" for site, what in sorted(missing.items()) if what)


def _missing_at_sealed(stream: MergedStream, position: FederationPosition) -> str:
    """A sealed site is not read, or was deleted from the file. Its events before the seal are part of the history."""
    directory, membership = stream.directory, stream.directory.membership
    unread = {cursor.site for cursor in position.cursors if cursor.g == UNKNOWN_G}
    if bare_topics(stream.options.topics or ()):
        unread.update(filter(membership.is_sealed, membership.members.keys() - directory.federation.ranks))

    sites = sorted(site for site in unread if not membership.is_new(site))
    return f"the events of site {sites[0]!r} before its seal" if sites else ""
