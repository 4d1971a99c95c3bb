"""Explains what to do instead if `totalorder subscriptions` is given an id of a federation."""

import shlex
from collections.abc import Mapping
from typing import Literal

from totalorder.errors import Error
from totalorder.kafka.scan import records_of
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.sites.core.saved import Saved, current, decode_saved
from totalorder.sites.core.schedule import topic_names
from totalorder.sites.status import name_in

Action = Literal["reset", "end"]


def refusal(transport: Transport, names: DomainTopics, id_: str, action: Action) -> Error | None:
    """Returns the error for an id that a federation uses at this domain, or None if none does."""
    if not (partitions := transport.partitions(names.positions)):
        return None
    at = Partition(names.positions, stamps_partition(id_, partitions))
    return refusal_of({each.key: each.value for each in records_of(transport, at, None) if each.key}, id_, action)


def refusal_of(records: Mapping[bytes, bytes | None], id_: str, action: Action) -> Error | None:
    """Like `refusal`, given the current records of the id's partition."""
    federation, own = "", []
    for key, value in records.items():
        if value is not None and (name := name_in(key)) is not None and name.id == id_:
            federation = name.federation
            own.append(decode_saved(value))
    if not own:
        return None

    saved = current(own)[0]
    if saved.progress is not None and not saved.progress.schedule[-1].topics:
        return None
    return Error(
        f"Cannot {action} {id_!r} with this command: it is an id of federation {federation!r}",
        remedy=_how_to_reset() if action == "reset" else _how_to_end(id_, saved),
    )


def _how_to_reset() -> str:
    return (
        'Stop its processes, and run one of them once without standby and with start="earliest", "now", a time or an '
        "event's position. For an export, run its command once with `--reset --start POINT`. A service that reads an "
        "export's ordered topic has its own id, which this command can reset"
    )


def _how_to_end(id_: str, saved: Saved) -> str:
    if saved.progress is None:
        return f"Its position is at site {saved.home!r}. Repeat this command with that site's domain for the next step"

    # Any one of its topics serves, because the subscription ends at once.
    topics = topic_names(saved.progress.schedule[-1].topics)
    topic = next((name for name in topics if name.startswith(f"{saved.home}/")), topics[0])
    home = ["--home", saved.home] * saved.fixed
    words = ["totalorder", "subscribe", topic, "--id", id_, "--federation", "sites.toml", *home]
    return f"Stop its processes, and run `{shlex.join(words)} --new --timeout 0 --end` with your federation file"
