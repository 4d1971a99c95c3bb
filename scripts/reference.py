"""Generate the pages in docs/reference/ that describe the API, settings, commands, options and lineage tables."""

import argparse
import sys
from pathlib import Path

import reference_api
import reference_cli
import reference_options
import reference_settings

from totalorder.sinks import schema

PAGES = {
    "api.md": reference_api.page,
    "cli.md": reference_cli.page,
    "settings.md": reference_settings.page,
    "options.md": reference_options.page,
    "lineage-schema.md": schema.markdown,
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="write nothing, and fail if a page is out of date")
    parser.add_argument("--out", type=Path, default=Path(__file__).resolve().parents[1] / "docs/reference")
    arguments = parser.parse_args()
    outdated = []
    for name, generate in PAGES.items():
        path, text = arguments.out / name, generate()
        if not arguments.check:
            path.write_text(text, encoding="utf-8")
        elif not path.exists() or path.read_text(encoding="utf-8") != text:
            outdated.append(name)
    if outdated:
        sys.exit(f"Reference pages are out of date: {', '.join(outdated)}. Run `make reference` and review the diff.")


if __name__ == "__main__":
    main()
