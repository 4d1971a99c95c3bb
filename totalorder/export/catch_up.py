"""`export --catch-up-from`: appends a peer's committed records, and adopts their positions in the same transactions.

It needs only the peer's cluster and the export's own. It can be killed at any time, and run again.
"""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, NamedTuple

from totalorder.errors import EventsLost, Fenced, SettingsError, StateError
from totalorder.export import copies, records
from totalorder.export.handover import hand_over, is_handed_over
from totalorder.export.mirror import seal_own_history
from totalorder.export.peers import (
    KafkaCopy,
    Peer,
    check_other,
    home_of,
    open_peer,
    read_membership,
    read_topics,
    several_partitions,
)
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import check_sources
from totalorder.export.state import TopicState
from totalorder.export.stored import Stored
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.kafka.producing.state import State
from totalorder.kafka.producing.writer import TransactionLost
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.saved import KEY_PREFIX
from totalorder.sites.core.schedule import topic_names
from totalorder.sites.federation import Federation
from totalorder.subscriber import Position, Reader
from totalorder.subscriber.api.ordered_records import PARTIAL

_FROM_BACKUP = "`--start stored:SERVICE_ID --database BACKUP`, for a backup of the peer's database"


class CaughtUp(NamedTuple):
    """The numbers of the copied records, and the sealed sites that the export must still read."""

    copied: range
    unreached: list[str]


def catch_up(settings: ExportSettings, source: str, start: Any = None) -> CaughtUp:
    """Copies what the peer `source` has committed so far. `start` says where a topic without a position starts."""
    assert settings.federation is not None, "the settings were checked"
    federation = Federation.load(settings.federation)
    place = Peer.parse(source, federation, settings)
    with open_peer(place, federation) as peer, closing(OrderedTopic(settings, copies=True)) as topic:
        # 1. Check the peer, before anything changes.
        own = topic.state_in(topic.read())
        check_other(peer, own)
        _check_selection(settings, federation, place, peer, own)
        membership = read_membership(federation, [home_of(settings, federation), place.site.name])
        copies.check_within_seals(peer, membership)
        is_pending = isinstance(start, Stored) and not (own and is_handed_over(start, settings, own.topic_id))
        applied, after = _last_applied(start, place, peer, settings) if is_pending else (None, None)
        if own is None and after is None:
            after = _before_first(start, peer)

        # 2. Fence the export, so that its state is final. One that has left the order may not have marked the seal.
        check_sources(settings, topic)
        if settings.home is not None:
            seal_own_history(federation.site(settings.home), membership)
        topic.prepare()
        with _explaining_takeover(topic):
            saved = topic.take_over()
            if (partitions := len(topic.state.checked)) != 1:
                raise several_partitions(topic.name, partitions)

            # 3. Find the record after which the copy continues.
            if saved is None:
                row, position = _new_row(settings, federation), None
                _start_after(topic.state, peer, after or 0)
            else:
                copy = KafkaCopy(topic.name, topic.name, topic.inspector, saved, federation.name)
                row, position = saved, copy.position
                _check_start(copy, after)
                copies.check_continues(copy, peer)

            # 4. Append the records. A peer without new ones may be at an earlier position.
            copied = range(topic.state.sequence + 1, peer.state.sequence + 1)
            if copied or position is None or position.compare(peer.position) != 1:
                append_from(peer, topic, row)
                position = peer.position

        # 5. Let the database continue with the record after its last one.
        if applied is not None and after is not None:
            hand_over(start, applied, settings, topic.state.topic_id, after)
    return CaughtUp(copied, copies.unreached_seals(position, membership))


def append_from(peer: copies.Copy, topic: OrderedTopic, row: State) -> None:
    """Appends the peer's records that follow the topic's last one. `row` is the rest of the saved position."""
    state = topic.state
    state.partial |= peer.state.partial
    if peer.state.since > state.sequence:  # the export refuses to run before it has these records
        state.since, state.origin, state.since_change = peer.state.since, peer.state.origin, True
    for batch, position in copies.transactions(peer, state.sequence):
        topic.write_copies(batch)
        if state.sequence == peer.state.sequence and peer.state.next_start is not None:
            state.note_start(peer.state.next_start)
        topic.commit(row | {"position": str(position)})


@contextmanager
def _explaining_takeover(topic: OrderedTopic) -> Iterator[None]:
    try:
        yield
    except TransactionLost:
        raise Fenced(
            f"Catch-up interrupted: a process of the export has taken over {topic.name}, or a transaction has expired",
            remedy="Stop the export and its standbys, and run this command again. Nothing is lost or repeated",
        ) from None


def _check_selection(
    settings: ExportSettings, federation: Federation, place: Peer, peer: KafkaCopy, own: TopicState | None
) -> None:
    """The export resumes with the topics that its id has saved, so those must match too."""
    wanted = federation.topics_by_site(settings.topics_in(federation))
    theirs = read_topics(federation, place.site.name, peer.state.id)
    if theirs is None:
        raise SettingsError(
            f"Peer has not started: site {place.site.name!r} has no subscription of export {peer.state.id!r}",
            remedy=f"Start that export once, with `--home {place.site.name}`",
        )
    if (theirs, peer.state.where) != (wanted, settings.where):
        raise SettingsError(
            f"Selections differ: {peer.label} has {_selection(theirs, peer.state.where)}, but this command has "
            f"{_selection(wanted, settings.where)}",
            remedy="Give the same topics and --where. If the file has a new site, first restart the peer's export",
        )

    mine = read_topics(federation, home_of(settings, federation), settings.id) or wanted
    where = settings.where if own is None else own.where
    if (mine, where) != (wanted, settings.where):
        remedy = "Use a new --id" if own is None else f"Start it once with the new ones. Otherwise: {copies.REBUILD}"
        raise SettingsError(
            f"Selections differ: export {settings.id!r} last ran with {_selection(mine, where)}, but {peer.label} has "
            f"{_selection(wanted, settings.where)}",
            remedy=remedy,
        )


def _selection(topics: Any, where: str | None) -> str:
    return ", ".join(topic_names(topics)) + ("" if where is None else f" where {where}")


# --- the start of a new topic -----------------------------------------------------------------------------------------


def _new_row(settings: ExportSettings, federation: Federation) -> State:
    """Any process of the export may claim a row of generation 0."""
    return {"domain": KEY_PREFIX + federation.name, "id": settings.id, "generation": 0, "nonce": "catch-up"}


def _start_after(state: TopicState, peer: KafkaCopy, after: int) -> None:
    origin = copies.position_after(peer, after)
    state.sequence = state.since = after
    state.origin = None if origin is None else str(origin)
    if after:
        state.note_start(PARTIAL)


def _before_first(start: Any, peer: KafkaCopy) -> int:
    if start not in (None, "earliest"):
        raise SettingsError(
            "Invalid start: a new topic copies all of the peer's records, or those that a database lacks",
            remedy=f"Give `--start earliest`, or {_FROM_BACKUP}",
        )
    if start is None and peer.first > 1:
        raise EventsLost(
            f"Events lost: {peer.label} does not have the records before number {peer.first}",
            remedy=f"Give {_FROM_BACKUP}. To copy only the remaining records, give `--start earliest`",
        )
    return peer.first - 1


def _check_start(own: KafkaCopy, after: int | None) -> None:
    if after is not None and own.first > after + 1:
        raise StateError(
            f"Target does not match the database: {own.label} starts at record {own.first}, but the database needs "
            f"the records from {after + 1} on",
            remedy="Restore a newer backup, and run this command again. To start the topic earlier instead, delete "
            "it and its position topic, restore all databases again, and give the oldest one first",
        )


def _last_applied(start: Stored, place: Peer, peer: KafkaCopy, settings: ExportSettings) -> tuple[Position, int]:
    """Returns the database's position, and the number of the peer's last record that has taken effect in it."""
    site, domain = place.site, _domain_of(start, place)
    service = start.service(domain, site.bootstrap_servers, site.kafka, settings.start_timeout_s)
    if service.choice.topics != {place.topic}:
        raise SettingsError(
            f"Service has other topics: subscriber {start.id!r} does not read only {place}",
            remedy="Give the id of the peer's present service. A topic that has a position needs no --start",
        )

    where: dict[str, Any] = {"domain": domain, "bootstrap_servers": site.bootstrap_servers, "kafka": site.kafka}
    try:
        with Reader([place.topic], start=service.position, until="end", warn_unseen=False, **where) as reader:
            following = next(iter(reader), None)
    except EventsLost as error:
        raise EventsLost(f"Database is too old. {error.what}", remedy="Take a new backup") from None

    after = peer.state.sequence if following is None else (records.sequence_of(following.headers) or 0) - 1
    if not peer.first - 1 <= after <= peer.state.sequence:
        raise StateError(
            f"Database does not match the peer: its position is not at a record that {peer.label} has",
            remedy="Take a new backup, and give that instead of a database that is in use",
        )
    return service.position, after


def _domain_of(start: Stored, place: Peer) -> str:
    """A site whose topics go by key or header has a second domain for its ordered topic."""
    rows = start.rows()
    with closing(TopicInspector(place.site.bootstrap_servers, place.site.kafka)) as inspector:
        found = [name for name, at in rows.items() if inspector.topic_id(DomainTopics(domain=name).stamps) == at.log]
    if len(found) != 1 and place.site.domain not in found:
        raise start.missing(f"exactly one domain on the brokers of site {place.site.name!r}")
    return found[0] if len(found) == 1 else place.site.domain
