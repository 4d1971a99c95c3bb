"""The names that Kafka accepts for a topic. This module imports no Kafka client."""

import re

from totalorder.errors import SettingsError

_TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")


def is_topic_name(name: object) -> bool:
    """Returns whether Kafka accepts the name."""
    return isinstance(name, str) and _TOPIC.fullmatch(name) is not None and name not in (".", "..")


def check_topic_name(name: object, option: str = "") -> None:
    """Raises SettingsError unless Kafka accepts the name. `option` is the setting that gives it."""
    if not is_topic_name(name):
        given = f"{option} gives " if option else ""
        raise SettingsError(
            f"Invalid topic name: {given}{name!r:.300}",
            remedy="Use at most 249 letters, digits, '.', '_' and '-', but not '.' or '..' alone",
        )
