"""Finds where a federation's id starts that does not resume, and checks that it misses no event (docs/adr/0089)."""

from totalorder.errors import BrokerUnavailable
from totalorder.sites.core.position import UNKNOWN_G, FederationPosition
from totalorder.sites.core.schedule import Topics
from totalorder.sites.session.client import KafkaSiteClient
from totalorder.sites.session.stream import MergedStream
from totalorder.subscriber.session.resume.completeness import incomplete, warn_of_incomplete


def locate_start(stream: MergedStream, topics: Topics, *, has_row: bool) -> FederationPosition:
    """Return the position of `start` or `initial`. Raises EventsLost if "complete" would miss events."""
    options = stream.options
    point = options.initial if options.start == "saved" else options.start
    position = stream.locate(topics, "earliest" if point == "complete" else point)

    if point == "complete":
        missing = _missing(stream, topics, position) or _missing_at_sealed(stream, topics, position)
        if missing:
            raise incomplete(options.id, missing)

    is_empty_store = options.positions is not None and not has_row
    if point == "earliest" and is_empty_store and (missing := _missing(stream, topics, position)):
        warn_of_incomplete(options.id, options.positions, missing)
    return position


def _missing(stream: MergedStream, topics: Topics, position: FederationPosition) -> str:
    starts = {cursor.site: cursor.g for cursor in position.cursors if cursor.g != UNKNOWN_G}

    def check(site: str, client: KafkaSiteClient) -> str:
        return client.missing_before(topics[site], starts[site])

    return _described(stream.directory.gather(starts, check, stream.options.start_timeout_s))


def _missing_at_sealed(stream: MergedStream, topics: Topics, position: FederationPosition) -> str:
    """A sealed site has no start yet, but its events before the seal are part of the history."""
    absences = stream.directory.membership.absences
    skipped = [cursor.site for cursor in position.cursors if cursor.g == UNKNOWN_G]
    sites = [site for site in skipped if not absences(site) or absences(site)[-1].sealed_ms]

    def check(site: str, client: KafkaSiteClient) -> str:
        return client.missing_before(topics[site], client.locate(topics[site], "earliest"))

    try:
        return _described(stream.directory.gather(sites, check, stream.options.start_timeout_s, skips=False))
    except BrokerUnavailable as error:
        return f"the events before a seal. {error.what}"


def _described(missing: dict[str, str]) -> str:
    return "; ".join(f"{what}, at site {site!r}" for site, what in sorted(missing.items()) if what)
