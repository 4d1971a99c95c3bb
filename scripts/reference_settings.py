"""Generate docs/reference/settings.md from the jobs' settings classes.

A setting is described by the docstring below its field or, if it has none, by the help of its flag.
"""

import ast
import inspect
import json
from collections.abc import Iterator, Mapping
from itertools import pairwise
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from reference_cli import commands
from reference_markdown import one_line

from totalorder.config import ENV_PREFIX, Settings
from totalorder.export.settings import ExportSettings
from totalorder.sinks.settings import LineageSettings

TOP = """# Job settings

*Generated from the settings classes by `make reference`.*

The sequencer, the lineage job and exports read settings from three sources. Later ones override earlier ones:

1. The TOML file given with `--config`. The files in `conf/` are commented examples.
2. Environment variables. Write a list as comma-separated names, and a table as JSON:
   `TOTALORDER_KAFKA='{"security.protocol": "SSL"}'`.
3. [Command-line flags](cli.md).

A dotted name below is a key in a TOML table, such as `[topic_settings]`. [Kafka client settings](kafka-settings.md)
lists the keys of the `kafka` table. Subscribers take their settings as [arguments](api.md#subscriber).

Two more variables affect installation. `TOTALORDER_CACHE` sets the directory for downloaded jars, and
`TOTALORDER_IVY_SETTINGS` names an Ivy settings file for a Maven mirror.
"""
JOBS: dict[str, tuple[str, type[BaseModel]]] = {
    "Sequencer": ("sequence", Settings),
    "Lineage job": ("lineage", LineageSettings),
    "Export": ("export", ExportSettings),
}
_UNSET = "Not set by default."
_BOUNDS = {"gt": "more than", "ge": "at least", "le": "at most"}


def page() -> str:
    parts = [TOP]
    by_path = {context.command_path: context.command for context in commands()}
    for title, (name, model) in JOBS.items():
        options = {option.name or "": option for option in by_path[f"totalorder {name}"].params}
        parts += [f"## {title}\n", f"These are the settings of `totalorder {name}`.\n"]
        parts += _entries(model, options, ())
    return "\n".join(parts)


def _entries(model: type[BaseModel], options: Mapping[str, Any], prefix: tuple[str, ...]) -> Iterator[str]:
    docstrings = _field_docstrings(model)
    for name, field in model.model_fields.items():
        path = (*prefix, name)
        if isinstance(field.default, BaseModel):
            yield from _entries(type(field.default), options, path)
            continue
        option = options.get(name)
        variable = ENV_PREFIX + "__".join(path).upper()
        flag = f" or `{option.opts[0]}`" if option else ""
        description = docstrings.get(name) or (option.help if option else None)
        assert description, f"The setting {name} has neither a docstring nor a flag with help"
        yield f"### {'.'.join(path)}\n"
        yield f"{one_line(description)}\n"
        default = _UNSET if name in getattr(model, "when_unset", {}) else _default(field)
        facts = (default, _allowed_values(field), f"Also set by `{variable}`{flag}.")
        yield " ".join(filter(None, facts)) + "\n"


def _field_docstrings(model: type[BaseModel]) -> dict[str, str]:
    node = ast.parse(inspect.getsource(model)).body[0]
    assert isinstance(node, ast.ClassDef)
    return {
        ast.unparse(field.target): str(following.value.value)
        for field, following in pairwise(node.body)
        if isinstance(field, ast.AnnAssign)
        and isinstance(following, ast.Expr)
        and isinstance(following.value, ast.Constant)
    }


def _default(field: FieldInfo) -> str:
    if field.is_required():
        return "Required."
    return _UNSET if field.default is None else f"Default: `{json.dumps(field.default)}`."


def _allowed_values(field: FieldInfo) -> str:
    if get_origin(field.annotation) is Literal:
        return f"Values: {', '.join(f'`{json.dumps(value)}`' for value in get_args(field.annotation))}."
    bounds = [
        f"{words} {getattr(constraint, bound):,}"
        for bound, words in _BOUNDS.items()
        for constraint in field.metadata
        if hasattr(constraint, bound)
    ]
    return f"Range: {' and '.join(bounds)}." if bounds else ""
