"""Stores results of `bench scale` in the manual, and rewrites its tables and plot. Run it in a checkout:

    python -m totalorder.bench.scale.publish [bench-out/scale.json ...]

The parts in those files replace the stored ones. Without a file, it only renders the stored results.
"""

import json
import re
import sys
from pathlib import Path

from totalorder.bench.harness.outcome import Table, write_json
from totalorder.bench.scale import report

FOLDER = Path(__file__).parents[2] / "docs/performance"
_BLOCK = re.compile(r"(?<=<!-- scale -->\n).*?(?=<!-- /scale -->)", re.DOTALL)


def page(text: str, data: report.Data) -> str:
    """Returns the page with the tables of these results."""
    totals = [report.totals_table(job, data[job]) for job in report.JOBS if job in data]
    blocks = [_markdown(table) for table in (report.targets_table(data), *totals)]
    if totals:
        blocks.insert(1, "![Work and span by the number of tasks](scale.png)")
    return _BLOCK.sub(lambda _: "".join(f"\n{block}\n" for block in blocks) + "\n", text)


def _markdown(table: Table) -> str:
    headings = [table.columns[0] or table.title, *table.columns[1:]]
    lines = [f"| {' | '.join(row)} |" for row in (headings, *table.rows)]
    return "\n".join([lines[0], "|---|" + "---:|" * (len(headings) - 1), *lines[1:]])


def main(*files: str) -> None:
    """Merges the files into the stored results, and renders those."""
    stored, readme = FOLDER / "scale.json", FOLDER / "README.md"
    data = json.loads(stored.read_text(encoding="utf-8")) if stored.exists() else {}
    for file in files:
        data |= json.loads(Path(file).read_text(encoding="utf-8"))
    write_json(stored, data)
    readme.write_text(page(readme.read_text(encoding="utf-8"), data), encoding="utf-8")
    report.plot(FOLDER / "scale.png", data)


if __name__ == "__main__":
    main(*sys.argv[1:])
