"""Generate docs/reference/options.md from the table of options."""

from collections.abc import Iterable, Mapping

from totalorder.subscriber import option_table as table
from totalorder.subscriber.option_table import Combination, Kind, Row

TOP = """# Options by kind of consumer

*Generated from the table of options by `make reference`.*

The [API](api.md), the [commands](cli.md) and the [settings](settings.md) describe each option. This page shows where it
applies. The asyncio classes take the same options as the blocking ones.

| Cell | Meaning |
|---|---|
| yes | The option applies. |
| **refused** | Any value but the default raises `SettingsError` with a remedy, and a command exits with 2. |
| ignored | The option has no effect. No event is lost or repeated because of that. |
| empty | There is no such option. |

Some options that are refused or ignored are only flags of a command, such as `--pattern` with `read --relay`.
"""
COMBINING = """A Subscriber may combine its API, its store, `live`, `concurrency`, `where`, `group_id`, `standby` and
`park` in every way that this table does not list. A domain with `min_subscriptions = 2` has no positions, so it also
refuses a store, a start in the past and `sync()`."""


def page() -> str:
    """Return the page."""
    options = {f"`{name}`": row for name, row in table.OPTIONS.items() if name not in table.FOR_TESTS}
    values = {f"`{name}`" if name.startswith('"') else name.capitalize(): row for name, row in table.VALUES.items()}
    own = ((_kinds(kinds), _names(names)) for kinds, names in table.OWN_OPTIONS.items())
    commands = ((f"`totalorder {name}`", _kinds(command.kinds)) for name, command in table.COMMANDS.items())
    sections = (
        TOP.rstrip(),
        "## Options",
        _matrix("Option", options),
        "These options belong to one kind:",
        _table(("Kind", "Options"), own),
        "## Values of `start`, `initial` and `until`",
        'A point in the order is `"now"`, a position or a plain time. Only `until` takes `"end"`.',
        _matrix("Value", values),
        "## Refused combinations",
        COMBINING,
        _table(("Combination", "Remedy"), map(_combination, filter(_is_public, table.COMBINATIONS))),
        "## Commands and other names",
        _table(("Command", "Kinds"), commands),
        _table(("Option", "In commands and exports", "In a DataFrame"), _spellings()),
    )
    return "\n\n".join(sections) + "\n"


def _table(head: Iterable[str], rows: Iterable[Iterable[str]]) -> str:
    head = tuple(head)
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def _matrix(title: str, rows: Mapping[str, Row]) -> str:
    cells = ((name, *(_cell(row, kind) for kind in Kind)) for name, row in rows.items())
    return _table((title, *(kind.value for kind in Kind)), cells)


def _cell(row: Row, kind: Kind) -> str:
    if kind in row.refused:
        return "**refused**"
    if kind in row.ignored:
        return "ignored"
    return "yes" if kind in row.takes else ""


def _kinds(kinds: frozenset[Kind]) -> str:
    return ", ".join(kind.value for kind in Kind if kind in kinds)


def _names(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _is_public(combination: Combination) -> bool:
    return not set(combination.features) & set(table.FOR_TESTS)


def _combination(combination: Combination) -> tuple[str, str]:
    first, *others = map(_feature, combination.features)
    text = first[0].upper() + first[1:]
    if others:
        text += f" with {' and '.join(others)}"
    if combination.unless:
        text += f", without {' or '.join(map(_feature, combination.unless))}"
    return text, f"{combination.refusal.remedy}."


def _feature(name: str) -> str:
    return table.FEATURES.get(name, f"`{name}`")


def _spellings() -> Iterable[tuple[str, str, str]]:
    for option in table.OPTIONS:
        settings, spark = (
            _names(name for name, meant in names.items() if meant == option != name)
            for names in (table.SETTINGS, table.DATAFRAME_OPTIONS)
        )
        if settings or spark:
            yield f"`{option}`", settings, spark
