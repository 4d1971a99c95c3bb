"""Refuses a store that has an id's position in another order of the same events.

A domain and each of its federations have rows of their own, and their positions cannot be converted. After a change
between `domain=` and `federation=`, the id would look new, and would repeat or skip events.
"""

from collections.abc import Collection

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.names import FEDERATION_PREFIX, log_digest
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.positions.store import Holder, PositionStore

_READ = "SELECT domain, place FROM totalorder_positions WHERE subscriber = :id"


def check_other_orders(store: PositionStore, holder: Holder, logs: Collection[str]) -> None:
    """Raise SettingsError if the id has no row, but has one for another order that includes one of these domains.

    `logs` are the Kafka ids of the domains' stamps topics. An explicit start is refused too, because a later change
    back would resume from the old row.
    """
    with store._wrapping_errors("be read", "Create a new Subscriber when the database is available; nothing is lost"):
        if not store._has_table("totalorder_positions"):
            return
    with store._claiming(holder) as execute:
        places = {row[0]: row[1] for row in execute(_READ, {"id": holder.id})[1]}

    for other, place in sorted(places.items()):
        if other == holder.domain or not any(_includes(other, place, log) for log in logs):
            continue
        delete = f"`DELETE FROM totalorder_positions WHERE domain = '{other}' AND subscriber = '{holder.id}'`"  # noqa: S608
        if holder.domain not in places:
            raise other_order(store, holder, other, f"Run {delete}")
        LOG.warning(
            "%s also has a position of subscriber %r for %s, which has some of the same events. If the service has "
            "changed between them, events may take effect twice. Unless that position is in use, run %s",
            store,
            holder.id,
            _named(other),
            delete,
        )


def _includes(domain: str, place: str, log: str) -> bool:
    return (f".{log_digest(log)}." if domain.startswith(FEDERATION_PREFIX) else f"/{log}/") in place


def other_order(store: PositionStore, holder: Holder, other: str, removal: str) -> SettingsError:
    """Return the error for a position in the order `other`. `removal` is the step that deletes it."""
    return SettingsError(
        f"Stored position belongs to another order: {store} has subscriber {holder.id!r} in {_named(other)}, not in "
        f"{_named(holder.domain)}. Events would be repeated or skipped",
        remedy=f"To move the service: 1. Pause the producers. 2. Run it with {_named(other)} until it has handled "
        f'every event, and stop it. 3. {removal}. 4. Start it once with the new settings and start="now", and then '
        "resume the producers. For a separate service, use another id and, with KafkaPositions, another topic",
    )


def _named(domain: str) -> str:
    name = domain.removeprefix(FEDERATION_PREFIX)
    return f"domain {name!r}" if name == domain else f"federation {name!r}"
