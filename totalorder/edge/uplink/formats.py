"""The records that a gateway writes. docs/operations/edge-gateway.md describes them.

The checkpoint is a compacted topic with one record for each source and one summary record. A transaction rewrites only
the sources that it advanced, so its size does not grow with the number of restarts in the group's history.
"""

import json
from collections.abc import Iterable

from totalorder.edge.core.events import Place
from totalorder.edge.uplink.gateway import Checkpoint, Commit, Record
from totalorder.errors import SettingsError, StateError

VERSION = 1
NAME_PREFIX = "totalorder-edge."
VERSION_HEADER = "totalorder.edge.version"
TOPIC_HEADER = "totalorder.edge.topic"
PLACE_HEADER = "totalorder.edge.place"
LATE_HEADER = "totalorder.edge.late"
NEW_TOPIC_REMEDY = "Give every gateway a new uplink topic. The group continues there after the events already written."
_SUMMARY = b"summary"


def checkpoint_name(topic: str) -> str:
    """Returns the name of an uplink topic's checkpoint topic, which is also the gateways' transactional id."""
    return NAME_PREFIX + topic


def event_headers(record: Record) -> list[tuple[str, bytes]]:
    """Returns the Kafka headers of an event."""
    return [
        (VERSION_HEADER, b"%d" % VERSION),
        (TOPIC_HEADER, record.event.topic.encode()),
        (PLACE_HEADER, str(record.event.place).encode()),
        *([(LATE_HEADER, b"1")] if record.late else []),
    ]


def encode_checkpoint(group: str, commit: Commit) -> list[tuple[bytes, bytes]]:
    """Returns the keys and values that bring the stored checkpoint up to date."""
    checkpoint = commit.checkpoint
    summary = {"version": VERSION, "group": group, "last": str(checkpoint.last), "sum": sum(checkpoint.vector.values())}
    sources = [(b"%016x" % source, b"%d" % sequence) for source, sequence in commit.changed.items()]
    return [*sources, (_SUMMARY, json.dumps(summary).encode())]


def decode_checkpoint(
    group: str, topic: str, records: Iterable[tuple[bytes | None, bytes | None]]
) -> Checkpoint | None:
    """Rebuilds the checkpoint of an uplink topic from its committed records. Returns None if there are none.

    Raises:
        StateError: The checkpoint is damaged, is incomplete or has an unknown version.
        SettingsError: The checkpoint belongs to another group.
    """
    name = checkpoint_name(topic)
    latest = {key or b"": value or b"" for key, value in records}
    if not latest:
        return None
    try:
        summary = json.loads(latest.pop(_SUMMARY))
        if summary["version"] != VERSION:
            raise StateError(
                f"Unknown gateway checkpoint version: {name} has version {summary['version']!r}, expected {VERSION}",
                remedy="Upgrade totalorder on this member.",
            )
        vector = {int(source, 16): int(sequence) for source, sequence in latest.items()}
        owner, total, last = summary["group"], summary["sum"], Place.parse(str(summary["last"]))
    except KeyError, TypeError, ValueError, RecursionError:
        raise StateError(
            f"Gateway checkpoint is damaged: {name} has records that no gateway wrote", remedy=NEW_TOPIC_REMEDY
        ) from None
    if owner != group:
        raise SettingsError(
            f"Uplink topic belongs to another group: {topic} is written by {owner!r}, and this group is {group!r}",
            remedy="Give each group its own uplink topic.",
        )
    if total != sum(vector.values()):
        raise StateError(f"Gateway checkpoint is incomplete: {name} has lost records", remedy=NEW_TOPIC_REMEDY)
    return Checkpoint(vector, last)
