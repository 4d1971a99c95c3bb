"""Parses the setting `starting_offsets`. Its table of offsets is that of Spark's Kafka source."""

import json
from collections.abc import Mapping
from datetime import datetime

EARLIEST, LATEST = -2, -1
StartingOffsets = int | datetime | Mapping[tuple[str, int], int] | frozenset[str]
"""`EARLIEST` or `LATEST`, a time, an offset for each topic and partition, or the names of consumer groups."""

_GROUPS = "groups:"
_WORDS = {"earliest": EARLIEST, "latest": LATEST}
_TABLE = '{"orders": {"0": 42, "1": -2}}'


def parse_starting_offsets(text: str) -> StartingOffsets:
    """Returns what the setting's text means. Raises ValueError with the accepted forms."""
    text = text.strip()
    if text in _WORDS:
        return _WORDS[text]
    if text.startswith("{"):
        return _table(text)
    if text.startswith(_GROUPS):
        names = frozenset(name.strip() for name in text.removeprefix(_GROUPS).split(","))
        if "" in names:
            raise ValueError("a consumer group needs a name, as in groups:billing,shipping")
        return names

    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise ValueError(
            "must be 'earliest', 'latest', a time such as 2026-03-01T09:00Z, consumer groups such as "
            f"groups:billing,shipping, or offsets such as {_TABLE}"
        ) from None
    if time.tzinfo is None:
        raise ValueError("the time needs a zone, as in 2026-03-01T09:00Z or 2026-03-01T09:00+01:00")
    return time


def _table(text: str) -> dict[tuple[str, int], int]:
    try:
        offsets = {
            (topic, int(partition)): offset
            for topic, partitions in json.loads(text).items()
            for partition, offset in partitions.items()
        }
    except ValueError, AttributeError, RecursionError:
        raise ValueError(f"offsets must be JSON by topic and partition, such as {_TABLE}") from None

    for (topic, partition), offset in offsets.items():
        if type(offset) is not int or offset < EARLIEST:
            raise ValueError(f"partition {partition} of {topic!r} needs an offset, -2 for earliest or -1 for latest")
    return offsets
