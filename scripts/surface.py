"""Record in tests/surface.json the names that the manual shows, or compare the code with that record.

    python scripts/surface.py            # rewrite the record
    python scripts/surface.py --check    # exit with 1 if an entry is gone, has changed or is not recorded

The record maps each fact that a user's program can rely on to its meaning: a parameter to its position and default, a
flag to its range and default, a column to its type. A program that follows the released manual keeps working, unless
users gain from a break. So an entry can change or disappear only once the changelog's first section names it.
Everything that the manual does not show changes freely.
"""

import ast
import inspect
import json
import pkgutil
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cached_property
from importlib import import_module
from pathlib import Path
from typing import Any

import typer

ROOT = Path(__file__).resolve().parents[1]
RECORD = ROOT / "tests" / "surface.json"
NOT_FOR_USERS = ("adr", "internals", "performance")
"""Folders of docs/ whose names no program may rely on."""
Facts = Iterator[tuple[str, str]]

PACKAGES = (
    "totalorder",
    "totalorder.subscriber",
    "totalorder.relay",
    "totalorder.edge",
    "totalorder.cdc",
    "totalorder.spark",
    "totalorder.testing",
    "totalorder.broker",
)
"""The manual may show anything that these export."""
MODULES = ("totalorder.errors", "totalorder.config", "totalorder.subscriber.payloads")
"""It may also show each class and function that these define."""
NAMES = (
    "totalorder.streaming.recover:recover",
    "totalorder.streaming.runner:Sequencer",
    "totalorder.entry:main",
    "totalorder.spark:register",
    # Classes that no package exports, but whose instances the public API returns.
    "totalorder.sites.consumer:FederationMetrics",
    "totalorder.sites.session.stream:SiteWait",
    "totalorder.sites.events:SiteBatch",
    "totalorder.sites.events:LiveSiteEvent",
    "totalorder.subscriber.live.events:LiveBatch",
    "totalorder.relay.client.inbox:RelayBatch",
)
PROGRAMS = ("jars", "sinks.job", "sinks.schema", "streaming.daemon", "streaming.job")
"""Modules that users name in commands and in Spark's settings."""
SETTINGS = {
    "sequence": "totalorder.config:Settings",
    "lineage": "totalorder.sinks.settings:LineageSettings",
    "export": "totalorder.export.settings:ExportSettings",
}
JSON_SOURCES = {
    "audit": ["cli.jobs.audit:_Lines"],
    "broker": ["cli.admin.broker"],
    "demo": ["demo.report:Figures"],
    "edge": ["edge.monitor", "edge.pipe"],
    "inspect": ["cli.admin.inspect"],
    "parked": ["cli.parked:_json_line", "subscriber.api.dead_letter:DeadLetterHeader"],
    "publish": ["cli.publish"],
    "read": ["cli.read", "cli.subscribe"],
    "recover": ["streaming.recover:Report"],
    "relay": [
        "relay.server.relay",
        "relay.server.fanout",
        "relay.server.trees",
        "relay.mesh.source",
        "relay.overlay.node",
    ],
    "status": ["monitoring.assessment", "monitoring.observation:Brokers"],
    "subscribe": ["cli.subscribe"],
    "subscriptions": ["cli.admin.subscriptions"],
    "topics": ["cli.admin.topics", "cli.admin.retire"],
    "trim": ["cli.admin.trim"],
    "upgrade": ["upgrade.procedure:Report"],
}
"""The code that builds each command's `--json` output."""
_PROTOCOL_METHODS = {
    f"__{name}__" for name in ("iter", "next", "aiter", "anext", "enter", "aenter", "len", "getitem", "lt")
}


def _resolve(name: str) -> Any:
    module, _, attribute = name.partition(":")
    return getattr(import_module(module), attribute) if attribute else import_module(module)


def _value(value: object) -> str:
    return re.sub(r" at 0x[0-9a-f]+", "", repr(value))


def python_facts() -> Facts:
    """Public names, with their parameters, members and base classes."""
    found = {name.replace(":", "."): _resolve(name) for name in NAMES}
    for package in map(import_module, PACKAGES):
        exported = dir(package) if package.__name__ == "totalorder" else getattr(package, "__all__", ())
        found |= {f"{package.__name__}.{name}": getattr(package, name) for name in exported}
    for module in map(import_module, MODULES):
        for name, value in vars(module).items():
            if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__:
                found[f"{module.__name__}.{name}"] = value
    first_names: dict[int, str] = {}
    for name, value in found.items():
        if first_names.setdefault(id(value), name) != name:
            yield name, "exported"  # described under its first name
        elif inspect.isclass(value):
            yield from _class_facts(name, value)
        elif callable(value):
            yield from _callable_facts(name, value)
        else:
            yield name, "exported"
    for name in PROGRAMS:
        package_name, _, leaf = f"totalorder.{name}".rpartition(".")
        if leaf in {each.name for each in pkgutil.iter_modules(import_module(package_name).__path__)}:
            yield f"totalorder.{name}", "module"


def _class_facts(name: str, cls: type) -> Facts:
    yield name, "exported"
    own = [base for base in cls.__mro__ if base.__module__.startswith("totalorder")]
    for base in cls.__mro__[1:-1]:
        if issubclass(base, BaseException | tuple):
            yield f"{name} is a {base.__name__}", "base class"
    if hasattr(cls, "model_fields"):
        return  # see settings_facts
    if any(inspect.isfunction(getattr(base, name)) for base in own for name in {"__init__", "__new__"} & {*vars(base)}):
        yield from _parameter_facts(name, cls)
    for base in own:
        for member in {*vars(base), *inspect.get_annotations(base)}:
            if member.startswith("_") and member not in _PROTOCOL_METHODS:
                continue
            value = inspect.getattr_static(cls, member, None)
            if isinstance(value, classmethod | staticmethod) or (inspect.isroutine(value) and callable(value)):
                yield from _callable_facts(f"{name}.{member}", getattr(cls, member))
            elif isinstance(value, property | cached_property) or not callable(value):
                yield f"{name}.{member}", "attribute"


def _callable_facts(name: str, function: Any) -> Facts:
    yield name, "coroutine function" if inspect.iscoroutinefunction(function) else "function"
    yield from _parameter_facts(name, function)


def _parameter_facts(name: str, function: Any) -> Facts:
    parameters = [each for each in inspect.signature(function).parameters.values() if each.name != "self"]
    required = []
    for index, each in enumerate(parameters):
        place = f"position {index}" if each.kind <= each.POSITIONAL_OR_KEYWORD else each.kind.description
        if each.default is each.empty and each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD):
            required.append(each.name)
        yield (
            f"{name}({each.name})",
            place + ("" if each.default is each.empty else f", default {_value(each.default)}"),
        )
    if parameters:
        yield f"{name}()", f"requires {', '.join(required) or 'nothing'}"


def command_facts(name: str = "totalorder", command: Any = None) -> Facts:
    """Commands, with the range, default and environment variable of each flag and argument."""
    command = command or typer.main.get_command(_resolve("totalorder.cli.app:build_app")())
    yield name, "command"
    arguments = [each for each in command.params if each.param_type_name == "argument"]
    for each in command.params:
        meaning = [
            "switch" if getattr(each, "is_flag", False) else "value",
            *(f"{bound} {getattr(each, bound)}" for bound in ("min", "max") if getattr(each, bound, None) is not None),
            *(["repeatable"] if each.multiple or each.nargs == -1 else []),
            "required" if each.required else f"default {_value(each.default)}",
            *([f"variable {each.envvar}"] if each.envvar else []),
        ]
        spellings = [f"argument {arguments.index(each)}"] if each in arguments else [*each.opts, *each.secondary_opts]
        for spelling in spellings:
            yield f"{name} {spelling}", ", ".join(meaning)
    if required := [each.opts[0] for each in command.params if each.required and each not in arguments]:
        yield f"{name} requires", ", ".join(required)
    for child, subcommand in getattr(command, "commands", {}).items():
        yield from command_facts(f"{name} {child}", subcommand)


def settings_facts() -> Facts:
    """Each setting's type, range and default."""
    for job, source in SETTINGS.items():
        schema = _resolve(source).model_json_schema()
        for model in (schema, *schema.get("$defs", {}).values()):
            for key, field in model["properties"].items():
                meaning = {word: value for word, value in field.items() if word not in ("title", "description")}
                if "$ref" in meaning:
                    meaning = {"type": "table"}
                yield f"{job} {model['title']}.{key}", json.dumps(meaning, sort_keys=True)


def table_facts() -> Facts:
    """The columns of the lineage tables."""
    for name, table in _resolve("totalorder.sinks.schema:TABLES").items():
        for column in table.columns:
            yield f"{name}.{column.name}", column.type + ("" if column.nullable else " NOT NULL")


def json_facts() -> Facts:
    """The keys of `--json` output, read from the source: most commands need Kafka or Spark to run."""
    for command, sources in JSON_SOURCES.items():
        for source in sources:
            tree = ast.parse(inspect.getsource(_resolve(f"totalorder.{source}")))
            for key in _json_keys(tree):
                yield f"{command} {key}", "key"


def _json_keys(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        keys: list[ast.expr | None] = []
        if isinstance(node, ast.Dict):
            keys = node.keys
        elif isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Store):
            keys = [node.slice]
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("bytes_field", "_bytes_field"):
            keys = [node.args[0]]
        elif isinstance(node, ast.Call) and ast.unparse(node.func) == "self._print":
            yield from (each.arg for each in node.keywords if each.arg)
        elif isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
            yield from (ast.unparse(each.target) for each in node.body if isinstance(each, ast.AnnAssign))
        texts = (key.value for key in keys if isinstance(key, ast.Constant) and isinstance(key.value, str))
        yield from filter(str.isidentifier, texts)


def current() -> dict[str, str]:
    """The surface of the installed code."""
    kinds = {
        "python": python_facts,
        "command": command_facts,
        "setting": settings_facts,
        "column": table_facts,
        "json": json_facts,
    }
    return {f"{kind}: {name}": meaning for kind, facts in kinds.items() for name, meaning in facts()}


def _code_words(markdown: str) -> set[str]:
    """Return the names and flags in a text's code blocks, code spans and headings."""
    code = re.findall(r"```.*?```|`[^`]+`|^#+ [^\n]+", markdown, re.DOTALL | re.MULTILINE)
    return _words(" ".join(code))


def _words(text: str) -> set[str]:
    return {*re.findall(r"[\w-]+", text), *re.findall(r"\w+", text)}


def manual_words() -> set[str]:
    """Return the names that the README, the pages for users and the cookbook's programs show."""
    pages = [path for path in (ROOT / "docs").rglob("*.md") if path.parent.name not in NOT_FOR_USERS]
    words = set[str]()
    for page in (ROOT / "README.md", *pages):
        words |= _code_words(page.read_text(encoding="utf-8"))
    for program in (ROOT / "docs" / "cookbook").rglob("*.py"):
        words |= _words(program.read_text(encoding="utf-8"))
    return words


def _names_in(entry: str) -> list[str]:
    """Return the names that a program spells out to rely on an entry, with the most specific one last."""
    kind, _, name = entry.partition(": ")
    name = re.sub(r" (is a \w+|requires|argument \d+)$|\.__\w+__.*", "", name)
    if kind == "setting":
        name = name.rpartition(".")[2]
    return re.findall(r"[\w-]+", name)


def shown(found: Mapping[str, str], words: set[str]) -> dict[str, str]:
    """Return the entries of which the manual has every name."""
    return {entry: meaning for entry, meaning in found.items() if words.issuperset(_names_in(entry))}


def unannounced(lines: list[str], changelog: str) -> list[str]:
    """Return the breaks whose name is not in the changelog's first section. A removed class includes its members."""
    words = _code_words(changelog.split("\n## ")[1])
    entries = {line: re.split(" was | is new", line)[0] for line in lines}
    announced = [entry for entry in entries.values() if _names_in(entry)[-1] in words]
    prefixes = tuple(entry + separator for entry in announced for separator in ".( ")
    return [line for line, entry in entries.items() if entry not in announced and not entry.startswith(prefixes)]


def _has_more_types(before: str, now: str | None) -> bool:
    """Return whether a setting's former schema is one of its present alternatives."""
    shared = json.loads(now or "{}")
    alternatives = shared.pop("anyOf", ())
    return any(shared | alternative == json.loads(before) for alternative in alternatives)


def _is_relaxed(name: str, before: str, now: str | None) -> bool:
    """Return whether the only change is that a requirement has become optional, or a setting or flag accepts more."""
    if name.startswith("setting: "):
        return re.sub(r'"enum": \[.*?\], ', "", before) == now or _has_more_types(before, now)
    if name.startswith("command: ") and re.sub(r"(min|max) \S+, ", "", before) == now:
        return True
    if name.endswith((" requires", "()")):
        required, still = (set(re.findall(r"[\w-]+", text)) - {"requires", "nothing"} for text in (before, now or ""))
        return still <= required
    return "default" not in before and (now or "").startswith(f"{before.removesuffix(', required')}, default ")


def breaks(recorded: Mapping[str, str], found: Mapping[str, str]) -> list[str]:
    """Describe each recorded entry that is gone or has changed, and each new requirement of an existing call."""
    lines = [
        f"{name} was {meaning!r} and is {repr(found[name]) if name in found else 'gone'}"
        for name, meaning in recorded.items()
        if found.get(name) != meaning and not _is_relaxed(name, meaning, found.get(name))
    ]
    for name in found.keys() - recorded.keys():
        owner = name.removesuffix("()").removesuffix(" requires")
        if owner != name and owner in recorded and found[name] != "requires nothing":
            lines.append(f"{name} is new: {found[name]}")
    return lines


def main() -> None:
    recorded = json.loads(RECORD.read_text(encoding="utf-8"))
    found = current()
    is_check = sys.argv[1:] == ["--check"]

    lines = breaks(recorded, found)
    if not is_check:
        lines = unannounced(lines, (ROOT / "CHANGELOG.md").read_text(encoding="utf-8"))
    if lines:
        remedy = "If users gain from that, put the upgrade step into the changelog, and run `make surface`."
        sys.exit("\n".join(["These changes break programs that follow the manual:", *lines, remedy]))

    protected = shown(found, manual_words()) | {entry: found[entry] for entry in recorded.keys() & found.keys()}
    if not is_check:
        RECORD.write_text(json.dumps(protected, indent=0, sort_keys=True) + "\n", encoding="utf-8")
    elif added := sorted(protected.keys() - recorded.keys()):
        sys.exit("\n".join(["The manual shows new names. Run `make surface` to record them:", *added]))


if __name__ == "__main__":
    main()
