"""Generate docs/reference/cli.md from the Typer application."""

import inspect
from collections.abc import Iterator
from typing import Any

import typer
from reference_markdown import escape, one_line, table

from totalorder.cli.app import build_app
from totalorder.cli.help import command_name

TOP = """# Commands

*Generated from the commands' help by `make reference`.*

`totalorder COMMAND --help` prints the same information, and `totalorder --version` prints the version. The jobs also
read their [settings](settings.md) from a file and from the environment.

## Exit codes

| Code | Meaning |
|---|---|
| 0 | The command succeeded. |
| 1 | The command failed. For `audit` and `demo`, this includes finding a violation. |
| 2 | The usage or the settings were wrong. |
| 130 | The command was interrupted by Ctrl-C. |
| 141 | The program reading the output closed the pipe, as `head` does. No error is printed. |
"""


def commands(parent: typer.Context | None = None) -> Iterator[typer.Context]:
    """Yield a context for every visible command, each group before its subcommands."""
    parent = parent or typer.Context(typer.main.get_command(build_app()), info_name="totalorder")
    for name, command in getattr(parent.command, "commands", {}).items():
        if not command.hidden:
            context = typer.Context(command, info_name=name, parent=parent)
            yield context
            yield from commands(context)


def page() -> str:
    parts = [TOP]
    first_with: dict[str, str] = {}
    for context in commands():
        name = command_name(context)
        command: Any = context.command
        command.get_help(context)  # the jobs' commands add their defaults to the options when help is first rendered
        usage = " ".join(["totalorder", name, *command.collect_usage_pieces(context)])
        parts += [f"##{'#' * name.count(' ')} {name}\n", f"```text\n{usage}\n```\n", _description(command.help or "")]
        records = filter(None, (parameter.get_help_record(context) for parameter in command.params))
        rows = [(f"`{flags.replace('|', ' or ')}`", one_line(text)) for flags, text in records]
        if rows:
            options = table(("Argument or option", "Description"), rows)
            first = first_with.setdefault(options, name)
            same = f"The options are the same as for [`{first}`](#{first.replace(' ', '-')}).\n"
            parts.append(options if first == name else same)
    return "\n".join(filter(None, parts))


def _description(text: str) -> str:
    """Render help text. A paragraph that starts with a backspace character is preformatted, as in Click."""
    paragraphs = inspect.cleandoc(text).partition("\f")[0].split("\n\n")
    return "\n".join(
        f"```text{paragraph[1:]}\n```\n" if paragraph.startswith("\b\n") else f"{escape(paragraph)}\n"
        for paragraph in paragraphs
        if paragraph
    )
