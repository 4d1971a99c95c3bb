"""The validated settings of a member."""

import os
import re
from dataclasses import dataclass, field
from pathlib import Path

from totalorder.edge.core.member import MemberSettings
from totalorder.edge.core.messages import Address
from totalorder.errors import SettingsError

_NAME = re.compile(r"[A-Za-z0-9._-]+")
_MEMBER = re.compile(r"[A-Za-z0-9._:-]{1,64}")


@dataclass(frozen=True, kw_only=True)
class NodeSettings:
    """All that a member needs to start. An empty `member.name` stands for the host name and the port."""

    group: str
    key: str | bytes | os.PathLike[str] = field(repr=False)
    directory: Path
    listen: Address
    join: list[Address]
    member: MemberSettings
    faults_file: Path | None


def check_name(kind: str, name: object, limit: int) -> str:
    """Return the name of a group or topic, or raise SettingsError."""
    if not isinstance(name, str) or len(name) > limit or not _NAME.fullmatch(name):
        raise SettingsError(
            f"Invalid {kind}: {name!r:.80}", remedy=f"Use 1 to {limit} ASCII letters, digits, '.', '_' or '-'."
        )
    return name


def check_member(name: object) -> str:
    """Return the name of a member, or raise SettingsError."""
    if not isinstance(name, str) or not _MEMBER.fullmatch(name):
        raise SettingsError(
            f"Invalid member name: {name!r:.80}", remedy="Use 1 to 64 ASCII letters, digits, '.', '_', ':' or '-'."
        )
    return name


def check_range(setting: str, value: object, low: int, high: int, *, whole: bool = False) -> float:
    """Return a number between two bounds, or raise SettingsError."""
    if isinstance(value, int | float) and low <= value <= high and not (whole and isinstance(value, float)):
        return value
    raise SettingsError(
        f"Invalid {setting}: {value!r:.80}", remedy=f"Use a {'whole ' * whole}number from {low:,} to {high:,}."
    )
