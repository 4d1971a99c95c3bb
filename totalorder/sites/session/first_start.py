"""Finds where a federation's id starts that does not resume, and checks that it misses no event (docs/adr/0089)."""

from totalorder.sites.core.growth import bare_topics
from totalorder.sites.core.position import UNKNOWN_G, FederationPosition
from totalorder.sites.core.schedule import Topics
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.stream import MergedStream
from totalorder.subscriber.session.resume.completeness import incomplete, warn_of_incomplete


def locate_start(stream: MergedStream, topics: Topics, *, has_row: bool) -> FederationPosition:
    """Return the position of `start` or `initial`. Raises EventsLost if "complete" would miss events."""
    options = stream.options
    point = options.first_point
    position = stream.locate(topics, "earliest" if point == "complete" else point)

    is_empty_store = options.positions is not None and not has_row
    if point == "complete" or (point == "earliest" and is_empty_store):
        missing = _missing_at_sealed(stream, position) or _missing(stream, topics, position)
        if missing and point == "complete":
            raise incomplete(options.id, missing)
        if missing:
            warn_of_incomplete(options.id, options.positions, missing)
    return position


def _missing(stream: MergedStream, topics: Topics, position: FederationPosition) -> str:
    starts = {cursor.site: cursor.g for cursor in position.cursors if cursor.g != UNKNOWN_G}

    def check(site: str, client: KafkaSiteClient) -> str:
        return client.missing_before(topics[site], starts[site])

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
