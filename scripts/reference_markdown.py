"""Convert docstrings and help texts to Markdown for the generated reference pages."""

import re
import textwrap
from collections.abc import Iterable, Sequence

SECTION = re.compile(
    r"^(Args(?: for [\w ,]+)?|Attributes|Raises|Returns|Yields|Examples?):\n((?:(?: +.*)?\n)+)", re.MULTILINE
)
"""A Google-style docstring section: its title and its indented body. A long `Args` continues in `Args for …`."""
_CODE = re.compile(r"(```.*?```|`[^`]*`|(?<=\n\n)(?: {4}[^\n]*\n)+)", re.DOTALL)
_NAMED_ITEM = re.compile(r"([\w*.]+(?:, [\w*.]+)*): (.*)")


def escape(text: str) -> str:
    """Escape `<` outside code, where Markdown would treat a placeholder such as <domain> as an HTML tag."""
    parts = _CODE.split(text)
    return "".join(part if index % 2 else part.replace("<", "&lt;") for index, part in enumerate(parts))


def one_line(text: str) -> str:
    return escape(" ".join(text.split()))


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", r"\|") for cell in row) + " |" for row in (header, *rows)]
    return "\n".join([lines[0], "|---" * len(header) + "|", *lines[1:]]) + "\n"


def docstring(text: str) -> str:
    """Render a dedented docstring, with each of its sections as a list or a code block."""
    return escape(SECTION.sub(_section, text + "\n"))


def _section(found: re.Match[str]) -> str:
    title, body = found[1], textwrap.dedent(found[2]).strip("\n")
    if title == "Args for tests":
        return ""
    if title.startswith("Example"):
        return f"**{title}**\n\n" + (body if "```" in body else f"```python\n{body}\n```") + "\n\n"
    if title in ("Returns", "Yields"):
        items = [" ".join(body.split())]
    else:
        items = [_item(" ".join(item.split())) for item in re.split(r"\n(?=\S)", body)]
    return f"**{title}**\n\n" + "".join(f"- {item}\n" for item in items) + "\n"


def _item(text: str) -> str:
    named = _NAMED_ITEM.fullmatch(text)
    return f"`{named[1]}`: {named[2]}" if named else text
