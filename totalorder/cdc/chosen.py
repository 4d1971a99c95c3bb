"""Keeps the choice of tables in the cursor, because a table that is added later would lack its earlier rows."""

from collections.abc import Mapping

from totalorder.cdc.assembly.choice import Choice, matches
from totalorder.cdc.errors import RESYNC
from totalorder.common.text import few
from totalorder.errors import SettingsError

_KINDS = ("chosen/", "excluded/")
_MAX_NAMED = 10


def with_choices(marks: Mapping[str, int], choices: Mapping[str, Choice]) -> Mapping[str, int]:
    """Return the marks with these choices in place of the earlier ones. It is the same object if they are equal."""
    current = {key: value for key, value in marks.items() if not key.startswith(_KINDS)}
    for prefix, choice in choices.items():
        current |= {f"chosen/{prefix}/{name}": 1 for name in choice.given}
        current |= {f"excluded/{prefix}/{name}": 1 for name in choice.exclude}
    return marks if current == marks else current


def check_none_added(marks: Mapping[str, int], prefix: str, choice: Choice) -> None:
    """Raise SettingsError if a choice may have tables that the cursor's did not. An older cursor has no choice."""
    if not _names(marks, "chosen/"):
        return
    chosen = _names(marks, f"chosen/{prefix}/")
    excluded = _names(marks, f"excluded/{prefix}/")

    added = [
        name for name in choice.given if name not in chosen and (not matches(name, chosen) or matches(name, excluded))
    ]
    if any("*" in name for name in choice.given):
        added += [name for name in excluded if not matches(name, choice.exclude)]
    if added:
        raise SettingsError(
            f"Added tables would lack their earlier rows: the cursor was saved without {few(added, _MAX_NAMED)} of "
            f"{prefix}",
            remedy=f"{RESYNC}. If they have had no rows yet, pass skip=['{prefix}:tables'] (--skip {prefix}:tables) "
            "for one start, which discards nothing",
        )


def _names(marks: Mapping[str, int], head: str) -> list[str]:
    return [key.removeprefix(head) for key in marks if key.startswith(head)]
