"""Moves the position in a service's database to the ordered topic that continues it (docs/adr/0095).

A new id with `initial="stored:ID"` then starts exactly after the database's last event. It refuses any other database.
"""

from totalorder.errors import StateError
from totalorder.export import records
from totalorder.export.limits import LOG
from totalorder.export.settings import ExportSettings
from totalorder.export.sources import domains_of
from totalorder.export.stored import Stored
from totalorder.reset.database import open_store
from totalorder.subscriber import Event, Position, Reader
from totalorder.subscriber.live_position import confirmed_of
from totalorder.subscriber.positions.ordered_ids import move_to_topic, read_ids


def service_domain(settings: ExportSettings) -> str | None:
    """Returns the domain in which services read the ordered topic, if it is known."""
    if settings.federation is None:
        return settings.domain if settings.target()[0] == settings.bootstrap_servers else None
    if "domain" in settings.model_fields_set:
        return settings.domain
    home = domains_of(settings).get(settings.home or "")
    return None if home is None else home.domain


def is_handed_over(start: Stored, settings: ExportSettings, topic_id: str) -> bool:
    """Returns whether `hand_over` has moved the database's position to this topic."""
    if (domain := service_domain(settings)) is None:
        return False
    with open_store(start.database) as store:
        assert store is not None
        return read_ids(store, domain, start.id).get(settings.to) == topic_id


def hand_over(start: Stored, position: Position, settings: ExportSettings, topic_id: str, after: int) -> None:
    """Rewrites the row of a database that is at `position`, and so has applied the records through number `after`.

    The topic must start with the next record, or before it.
    """
    if (domain := service_domain(settings)) is None:
        return
    local = _position_after(after, settings, domain, topic_id)
    if local.log == position.log and not after:
        local = position  # It precedes all records too, and Kafka keeps it for the old id.

    with open_store(start.database) as store:
        assert store is not None
        move_to_topic(store, start.id, old=position.domain, new=domain, place=str(local), ids={settings.to: topic_id})
    LOG.info(
        'the database continues after record %d of %s. Start a new id with initial="%r"', after, settings.to, start
    )


def _position_after(after: int, settings: ExportSettings, domain: str, topic_id: str) -> Position:
    """Returns a position in `domain` at which the topic's next record has the number `after + 1`."""
    servers, kafka = settings.target()
    with Reader(
        [settings.to],
        domain=domain,
        bootstrap_servers=servers,
        kafka=kafka,
        start="earliest",
        until="end",
        on_lost="skip",  # the topic's predecessor was deleted
    ) as reader:
        for item in reader:
            if not isinstance(item, Event) or item.topic_id != topic_id:
                continue
            if (number := records.sequence_of(item.headers) or 0) == after + 1:
                return confirmed_of(item.position).at(item.g - 1)
            if number > after:
                raise StateError(
                    f"Target does not match the database: domain {domain!r} has {settings.to} from record {number} "
                    f"on, but the database needs the records from {after + 1} on",
                    remedy="Restore a newer backup, and run this command again",
                )
        return confirmed_of(reader.position)
