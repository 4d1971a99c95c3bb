"""A MkDocs hook that builds the navigation from the files in docs/, so that a new page needs no configuration.

Each directory is a section. Pages and sections follow the order of their links in docs/README.md, and those without a
link come last, in alphabetical order.
"""

import re
from pathlib import Path
from typing import Any

_SECTION_TITLES = {"adr": "Decision records"}


def on_config(config: Any) -> None:
    root = Path(config["docs_dir"])
    links = re.findall(r"\]\(([^)#]+)", (root / "README.md").read_text(encoding="utf-8"))
    config["nav"] = _entries(root, root, [root / link for link in links])


def _entries(root: Path, directory: Path, linked: list[Path]) -> list[Any]:
    def order(path: Path) -> tuple[bool, int, str]:
        first_link = next((index for index, link in enumerate(linked) if link.is_relative_to(path)), len(linked))
        return path.name != "README.md", first_link, path.name

    entries: list[Any] = []
    for path in sorted(directory.iterdir(), key=order):
        if path.suffix == ".md":
            entries.append(path.relative_to(root).as_posix())
        elif path.is_dir() and (section := _entries(root, path, linked)):
            entries.append({_SECTION_TITLES.get(path.name, path.name.capitalize()): section})
    return entries
