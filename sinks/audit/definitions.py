"""Loads audits: SQL queries that return violations in the lineage tables (docs/operations/audits.md).

An audit is a file in `audits/`. It starts with the header comments `-- title:`, `-- proves:`, `-- how:` and `--
limits:`, followed by Spark SQL over views named after the tables. `-- judges:` sets when returned rows are a violation:
"always" (the default), "never" (for a report) or "min_subscriptions = 1". `-- subject:` names the table being checked
if the query also reads others. A file with `-- view: NAME` defines a view for other audits.
"""

import re
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from difflib import get_close_matches
from functools import cache
from importlib.resources import files
from pathlib import Path

from totalorder.common.user_input import read_text
from totalorder.errors import SettingsError
from totalorder.sinks.audit.query.sql_text import (
    MAX_SQL_BYTES,
    check_is_query,
    parameters_of,
    plain_sql,
    single_statement,
    tokens_of,
    words_of,
)
from totalorder.sinks.schema import PROOFS_NAME, TABLES

_HEADER_LINE = re.compile(r"(\s*)(\w+)\s*:\s*(.*)")
_TEXT_KEYS = ("title", "proves", "how", "limits")
"""The keys whose value can continue on the next lines."""
_KEYS = (*_TEXT_KEYS, "judges", "subject", "view")
_JUDGES = ("always", "never", "min_subscriptions = 1")
REPLICAS_COMPARED = "replicas-compared"
_OF_REPLICAS = ("replicas", REPLICAS_COMPARED)
"""The check and the report that run unnamed only if the tables have replicas."""
_SUBJECTS = (*TABLES, "replica_pairs")


@dataclass(frozen=True, kw_only=True)
class Audit:
    """One audit or view, parsed from the file `name`.sql.

    `judges` sets when returned rows are a violation, and `view` is the view's name if the file defines one. `subject`
    is the table being checked, or empty for all tables that the query reads.
    """

    name: str
    title: str
    proves: str
    how: str
    limits: str
    judges: str
    subject: str
    view: str
    sql: str

    @property
    def parameters(self) -> tuple[str, ...]:
        """The names of the required parameters, which the SQL writes as `:name`."""
        return parameters_of(self.sql)

    def titled(self, values: Mapping[str, str]) -> str:
        """Returns the title with the parameter values filled in."""
        title = self.title
        for name in self.parameters:
            title = title.replace(f":{name}", values[name])
        return title


@cache
def audits() -> tuple[Audit, ...]:
    """Returns all built-in audits and views, sorted by name with reports last. A view uses only earlier views."""
    folder = files("totalorder.sinks") / "audits"
    found = [
        parse_audit(path.name.removesuffix(".sql"), path.read_text(encoding="utf-8"))
        for path in folder.iterdir()
        if path.name.endswith(".sql")
    ]
    return tuple(sorted(found, key=lambda audit: (audit.judges == "never", audit.name)))


def read_audit(path: Path) -> Audit:
    """Reads a user's audit file, in which the header is optional. Raises SettingsError."""
    audit = parse_audit(path.stem, plain_sql(read_text(path, "the audit", MAX_SQL_BYTES)))
    check_is_query(audit.sql, f"the audit {path}")
    return audit


def parse_audit(name: str, text: str) -> Audit:
    """Splits the header, which is all comments before the SQL, from the SQL. Raises SettingsError."""
    start = next((token.start for token in tokens_of(text)), len(text))
    head, sql = _header(name, text[:start]), single_statement(text[start:], f"the audit {name}").strip()

    judges = _setting(head.get("judges", "always"))
    if (misplaced := _setting(_header(name, sql).get("judges", ""))) in _JUDGES and misplaced != judges:
        raise SettingsError(
            f"Invalid audit header in {name}: -- judges: {misplaced} comes after the start of the query",
            remedy="Move it to the top of the file",
        )
    if judges not in _JUDGES:
        raise SettingsError(
            f"Invalid audit header in {name}: -- judges: {judges} is unknown",
            remedy=f"Use one of: {', '.join(_JUDGES)}",
        )
    subject = _setting(head.get("subject", ""))
    if subject and subject not in _SUBJECTS:
        raise SettingsError(
            f"Invalid audit header in {name}: -- subject: {subject} is not a table",
            remedy=f"Use one of: {', '.join(TABLES)}",
        )
    return Audit(
        name=name,
        title=head.get("title") or name,
        proves=head.get("proves", ""),
        how=head.get("how", ""),
        limits=head.get("limits", ""),
        judges=judges,
        subject=subject,
        view=head.get("view", ""),
        sql=sql,
    )


def _header(name: str, text: str) -> dict[str, str]:
    """Returns the values in the comments of a text, by key. Keys may have any case and spacing."""
    head: dict[str, str] = {}
    continued, end = "", 0
    for comment in tokens_of(text, comments=True):
        if comment.kind != "comment":
            continue
        if text.count("\n", end, comment.start) > 1:  # An empty line ends a value.
            continued = ""
        end = comment.end

        for line in _comment_lines(comment.text):
            match = _HEADER_LINE.fullmatch(line)
            if match and (key := match[2].lower()) in _KEYS:
                head[key], continued = match[3], key if key in _TEXT_KEYS else ""
            elif match and _setting(match[3]) in _JUDGES and get_close_matches(match[2].lower(), ["judges"], 1, 0.75):
                raise SettingsError(
                    f"Invalid audit header in {name}: {match[2]} is not a key", remedy=f"Write -- judges: {match[3]}"
                )
            elif match and match[1] == " " and f"{match[2]}: " in line:  # another key, such as the author
                continued = ""
            elif continued and line.strip(" -=*"):
                head[continued] = f"{head[continued]} {line.strip()}".lstrip()
    return head


def _comment_lines(comment: str) -> list[str]:
    """Returns the lines of a comment without its marks and trailing spaces."""
    if comment.startswith("--"):
        return [line.lstrip("-").rstrip() for line in comment.split("\n")]
    return [re.sub(r"^\s*\*+", "", line).rstrip() for line in comment[2:].removesuffix("*/").split("\n")]


def _setting(value: str) -> str:
    """Returns the value of `judges` or `subject` in its usual spelling, without quotes or a remark after it."""
    bare = re.split(r"--|#|\(", value)[0].strip().strip("'\"`.;").lower()
    return " ".join(bare.replace("=", " = ").split())


def choose(names: Sequence[str]) -> list[Audit]:
    """Returns the named audits or, without names, all that need no parameters or replicas. Raises SettingsError."""
    known = {audit.name: audit for audit in audits() if not audit.view}
    for name in names:
        if name not in known:
            (nearest,) = get_close_matches(name, known, 1, 0.0)
            raise SettingsError(
                f"Unknown audit: {name!r}", remedy=f"Did you mean {nearest!r}? The audits are: {', '.join(known)}"
            )
    usual = [name for name, audit in known.items() if not audit.parameters and name not in _OF_REPLICAS]
    return [known[name] for name in names or usual]


def of_replicas() -> list[Audit]:
    """Returns the check and the report for a domain that has replicas."""
    return choose(_OF_REPLICAS)


def check_values(asked: Mapping[str, Sequence[str]], values: Mapping[str, str]) -> None:
    """Raises SettingsError if a parameter has no value or a value has no parameter.

    `asked` maps a description of each query to its parameters.
    """
    for question, parameters in asked.items():
        if missing := [name for name in parameters if name not in values]:
            raise SettingsError(
                f"Missing parameter: {question} needs a value for {', '.join(missing)}",
                remedy=f"Set it with --param {missing[0]}=VALUE",
            )
    known = {name for parameters in asked.values() for name in parameters}
    for name in values:
        if name not in known:
            needing = [audit.name for audit in audits() if name in audit.parameters]
            raise SettingsError(
                f"Unused parameter: --param {name} is given, but no selected query has :{name}",
                remedy=f"Add --only {needing[0]}, or remove the parameter" if needing else "Remove the parameter",
            )


@cache
def _view_words() -> dict[str, set[str]]:
    return {view.view: words_of(view.sql) for view in audits() if view.view}


def _with_views(words: Set[str]) -> set[str]:
    """Adds the words of every view that the words refer to, recursively."""
    found, views = set(words), _view_words()
    while new := {word for name in found & views.keys() for word in views[name]} - found:
        found |= new
    return found


def words_used(sql: Iterable[str] | None) -> set[str]:
    """Returns the words that the queries use directly or through views. For None, returns all that any could use."""
    if sql is not None:
        return _with_views(set().union(*map(words_of, sql)))
    return {*TABLES, PROOFS_NAME}.union(*(words_of(audit.sql) | {audit.view} for audit in audits()))
