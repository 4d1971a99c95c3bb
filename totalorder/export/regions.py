"""The checks and remedies of an export whose topic has copies in other regions."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from totalorder.errors import Contradiction, EventsLost
from totalorder.export import copies
from totalorder.export.limits import LOG, Unwritable
from totalorder.export.peers import NoExport, Peer, check_other, home_of, open_copy, open_peer, read_membership
from totalorder.export.settings import ExportSettings
from totalorder.export.state import TopicState
from totalorder.kafka.transport import NeedsRepair
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.merge import LeftTheOrder
from totalorder.sites.federation import Federation
from totalorder.subscriber.event import Lost


def verify_peers(settings: ExportSettings) -> Iterator[tuple[Peer, copies.Agreement]]:
    """Compares the topic with that of each of `settings.peers`. Raises like `copies.compare`."""
    assert settings.federation is not None, "the settings were checked"
    federation = Federation.load(settings.federation)
    for place in [Peer.parse(text, federation, settings) for text in settings.peers]:
        with (
            open_copy(settings.to, settings.to, *settings.target(), federation.name) as own,
            open_peer(place, federation) as peer,
        ):
            check_other(peer, own.state)
            yield place, copies.compare(own, peer)


def check_may_skip(settings: ExportSettings, state: TopicState, losses: Sequence[Lost]) -> None:
    """Raises Unwritable if another region has got further, so that markers here would make the topics differ.

    It applies to an export with a fixed home or with `peers`. Any other need not have a copy elsewhere.
    """
    if settings.federation is None or not (settings.standby or settings.peers):
        return
    federation = Federation.load(settings.federation)
    home = home_of(settings, federation)
    membership = read_membership(federation, [home])
    places = {name: Peer.parse(name, federation, settings) for name in federation.ranks if name != home}
    places |= {text.partition("/")[0]: Peer.parse(text, federation, settings) for text in settings.peers}

    for place in (place for name, place in places.items() if not membership.is_sealed(name)):
        try:
            with open_peer(place, federation) as peer:
                is_further = any(copies.is_further(peer, state.sequence, _unread(federation, one)) for one in losses)
        except NoExport:
            LOG.warning("skipping a loss without comparing with %s, which no export has written", place)
            continue
        if is_further and peer.state.topic_id != state.topic_id:
            raise Unwritable(
                f"Cannot skip the loss: {place} has got further, with {peer.state.sequence} records against "
                f"{state.sequence} here. A marker here would make the regions differ",
                remedy=f"Stop the export, run this command once with `--catch-up-from {place}`, and start it again",
            )


def _unread(federation: Federation, lost: Lost) -> tuple[str, int] | None:
    """Returns the site and the first slice time of a loss that stands for a sealed site's unread slices."""
    site = federation.site(getattr(lost, "site", ""))
    return (site.name, lost.first_offset) if lost.kafka_topic == DomainTopics(domain=site.domain).slices else None


@contextmanager
def remedies_of_regions(settings: ExportSettings) -> Iterator[None]:
    """Gives the errors of a federation's export the remedies that keep the regions equal."""
    try:
        yield
    except EventsLost as error:
        if settings.federation is None or isinstance(error, NeedsRepair):
            raise
        remedy = (
            "If another region has exported these events, stop this export, run this command once with "
            "`--catch-up-from SITE`, and start it again. If none has, continue only in the region with the longest "
            f"topic, and let the others catch up from it. {error.remedy}"
        )
        raise EventsLost(error.what, remedy=remedy, gone=error.gone) from None
    except LeftTheOrder as error:
        remedy = f"{settings.to} now differs from the other regions' topics, and so may the database. {copies.REBUILD}"
        raise Contradiction(error.what, remedy=remedy) from None
