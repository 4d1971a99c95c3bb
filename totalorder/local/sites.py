"""The sites of a local federation, and its file."""

import json
import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from totalorder.errors import SettingsError

HEARTBEAT_FLAG = "--heartbeat-ms=20"
"""What the manual recommends for the job of a region."""
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9-]{0,31}")


class SiteEntry(NamedTuple):
    """A site's table in a federation file."""

    name: str
    rank: int
    domain: str
    bootstrap_servers: str
    lineage: Path | None = None


def check_names(federation: str, sites: Sequence[str]) -> None:
    """Raises SettingsError unless a federation file can have these names."""
    for kind, name in [("domain", federation), *(("site", site) for site in sites)]:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise SettingsError(
                f"Invalid {kind} name for a federation: {name!r}",
                remedy="Use 1 to 32 letters, digits and inner hyphens",
            )
    for site in sites:
        if sites.count(site) > 1:
            raise SettingsError(f"Site listed twice: {site!r}", remedy="Remove one")


def write_federation(path: Path, name: str, sites: Sequence[SiteEntry]) -> None:
    """Writes a federation file."""
    lines = [f'name = "{name}"']
    for site in sites:
        lines += ["", f"[sites.{site.name}]", f"rank = {site.rank}", f'domain = "{site.domain}"']
        lines.append(f'bootstrap_servers = "{site.bootstrap_servers}"')
        if site.lineage is not None:
            lines.append(f"lineage = {json.dumps(str(site.lineage), ensure_ascii=False)}")
    path.write_text("\n".join([*lines, ""]), encoding="utf-8")
