"""The input and output of all benchmarks: options, progress, tables and files."""

import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Self

from totalorder.subscriber.validation import check_choice

Columns = Sequence[tuple[str, str, int]]
"""The heading, JSON key and decimals of each column."""


class Size(StrEnum):
    """The size of a run. `smoke` only checks that the benchmark runs, and its figures are meaningless."""

    SMOKE = "smoke"
    QUICK = "quick"
    FULL = "full"

    def pick[T](self, *, smoke: T, quick: T, full: T) -> T:
        """Returns the argument that matches this size."""
        return {Size.SMOKE: smoke, Size.QUICK: quick, Size.FULL: full}[self]


@dataclass(frozen=True, kw_only=True)
class Table:
    """A table of results whose cells are already formatted."""

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]

    @classmethod
    def of(cls, title: str, columns: Columns, rows: Iterable[Mapping[str, Any]]) -> Self:
        """Formats rows of a benchmark's JSON output."""
        cells = [[cell(row[key], digits) for _, key, digits in columns] for row in rows]
        return cls(title=title, columns=[heading for heading, _, _ in columns], rows=cells)


def progress(line: str) -> None:
    """Prints one line of progress. Standard output is reserved for the results."""
    print(line, file=sys.stderr, flush=True)  # noqa: T201


def cell(value: float | str | None, digits: int) -> str:
    """Formats a figure for a table, or a dash if there is none."""
    return "-" if value is None else value if isinstance(value, str) else f"{value:,.{digits}f}"


def write_json(path: Path, data: Mapping[str, Any]) -> Path:
    """Writes a benchmark's data, creates its directory if needed and returns the path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(data, indent=1), encoding="utf-8")
    return path


@dataclass(frozen=True, kw_only=True)
class Outcome:
    """The results of a run.

    Attributes:
        data: The JSON object that `--json` prints.
        tables: The tables that are printed otherwise.
        write: Writes plots and data to `--out`. It is called after printing, so a full disk cannot lose the figures.
        broken: The claims that did not hold. If there are any, the command prints all figures and then fails.
    """

    data: Mapping[str, Any]
    tables: Sequence[Table]
    write: Callable[[], Sequence[Path]] = tuple
    broken: Sequence[str] = ()


@dataclass(frozen=True, kw_only=True)
class Request:
    """The options of a run.

    Attributes:
        size: How much to measure.
        out: The directory for plots and data, which is created when first needed.
        flags: The flags that only this benchmark has, as far as they were given.
    """

    size: Size
    out: Path
    flags: Mapping[str, Any] = field(default_factory=dict)

    def parts(self, known: Sequence[str]) -> Sequence[str]:
        """Returns the parts that `--only` names, or all. Raises SettingsError for an unknown one."""
        for name in (chosen := self.flags.get("only") or known):
            check_choice("--only", name, *known)
        return chosen
