"""Applies --table and --exclude-table to the source's tables. It has no I/O."""

import re
from collections.abc import Collection, Iterable, Mapping

from totalorder.cdc.source.catalog import SourceTable, partitions
from totalorder.errors import SettingsError
from totalorder.text import did_you_mean

_OWN = "totalorder_"


def choose(
    source: Mapping[str, SourceTable], tables: Collection[str], excluded: Collection[str], *, others: Iterable[str] = ()
) -> set[str]:
    """Returns the chosen names among the source's tables and `others`. A partitioned table includes its partitions.

    Raises:
        SettingsError: One of `tables` does not exist.
    """
    known = {*source, *others}
    for name in map(_qualified, tables):
        if name not in known:
            raise SettingsError(f"The source has no table {name}", remedy=f"{did_you_mean(name, known)}Correct --table")

    def expanded(names: Iterable[str]) -> set[str]:
        return {each for name in names for each in (name, *partitions(source, name))}

    wanted = (
        map(_qualified, tables) if tables else (name for name in known if not name.partition(".")[2].startswith(_OWN))
    )
    patterns = [".*".join(map(re.escape, _qualified(name).split("*"))) for name in excluded]
    return expanded(wanted) - expanded(name for name in known if any(re.fullmatch(each, name) for each in patterns))


def _qualified(name: str) -> str:
    return name if "." in name else f"public.{name}"
