"""Generate docs/reference/api.md from the signatures and docstrings of the public names.

Signatures are copied from the source, so that the page is the same under every Python version.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

from reference_markdown import SECTION, docstring, one_line

import totalorder
import totalorder.subscriber
from totalorder._native import source_of

SECTIONS = {
    "Services": ("Service", "State"),
    "Receiving events": ("Subscriber", "AsyncSubscriber", "Reader", "AsyncReader"),
    "Events and positions": (
        "Event",
        "TypedEvent",
        "Lost",
        "PassedOver",
        "EventBatch",
        "Position",
        "LivePosition",
        "parse_position",
    ),
    "Handlers and payloads": ("Retry", "payloads"),
    "Position stores": (
        "SqlitePositions",
        "SqlAlchemyPositions",
        "DjangoPositions",
        "KafkaPositions",
        "KafkaTransaction",
        "PositionStore",
    ),
    "Callbacks and metrics": ("Granted", "Changed", "Stalled", "Wait", "Hold", "Metrics"),
    "Change data capture": (
        *("cdc.Transactions", "cdc.Transaction", "cdc.Change", "cdc.Cursor"),
        *("cdc.IncompleteTransaction", "cdc.UnsupportedRecord"),
    ),
    "DataFrames": ("spark.register",),
    "Relay clients": ("RelayReader", "AsyncRelayReader"),
    "Edge groups": ("EdgeGroup", "EdgeEvent", "Missed", "Place", "Uplink"),
    "Testing a service": (
        "testing.make_event",
        "testing.make_state",
        "testing.MemoryDomain",
        "testing.check_handler",
        "testing.ReplicasDiffer",
    ),
    "A domain or broker for tests": ("LocalDomain", "LocalBroker", "LocalCluster"),
}
TOP = """# Python API

*Generated from the docstrings by `make reference`.* For examples, see [Subscribing](../guides/subscribing.md) and the
[cookbook](../cookbook/README.md). The [glossary](glossary.md) defines the terms.

Import these names from `totalorder`, except for `PositionStore` and the callback and metrics classes, which are in
`totalorder.subscriber`. Subscribers and readers are context managers and iterators.

The signatures use these type names:

| Name | Meaning |
|---|---|
| `Handed` | The delivered type: `Event`, or `TypedEvent` with a deserializer. With `on_lost="skip"`, also `Lost`. |
| `Start` | A `Position`, a `datetime` with a time zone, `"earliest"` or `"now"` |
| `Until` | A `Position`, a `datetime` with a time zone, `"now"` or `None` |
| `Client` | `"kafka-python"` or `"confluent"` |
| `Ints` | A NumPy array of int64 |
"""
_INTERNAL_METHODS = {
    "payloads": {"is_registry_failure"},
    "EventBatch": {"__init__", "with_deserializer"},
    "KafkaPositions": {"claim", "reset"},
    "KafkaTransaction": {"__init__"},
    "Lost": {"of"},
    "PositionStore": {"claim", "begin", "reset", "read", "move", "write"},
    "TypedEvent": {"of"},
}
"""Methods that only the library itself calls."""
_INTERNAL_BASES = {"EventStream", "AsyncStream", "OpenRows"}
_TEST_ARGUMENTS = {"transport", "live_transport", "clock", "wall_clock", "nonce"}
_HIDDEN = {"self", "cls", *_TEST_ARGUMENTS}
_WIDTH = 100
Function = ast.FunctionDef | ast.AsyncFunctionDef


def page() -> str:
    public = {*dir(totalorder), *dir(totalorder.subscriber)} - {"__version__"}
    errors = {name for name in public if getattr(named(name), "__module__", "") == "totalorder.errors"}
    others = public - errors - {name for names in SECTIONS.values() for name in names}
    sections = SECTIONS | {"Other names": sorted(others), "Errors": ("Error", *sorted(errors - {"Error"}))}
    parts = [TOP]
    for title, names in sections.items():
        if names:
            parts.append(f"\n## {title}\n")
        for name in names:
            parts += described(name, named(name))
    return re.sub(r"\n{3,}", "\n\n", "\n".join(parts)).rstrip() + "\n"


def named(name: str) -> Any:
    package, _, member = name.partition(".")
    if package in ("cdc", "spark", "testing"):
        return getattr(import_module(f"totalorder.{package}"), member)
    return getattr(totalorder if name in dir(totalorder) else totalorder.subscriber, name)


def described(name: str, thing: Any) -> Iterator[str]:
    tree = ast.parse(textwrap.dedent(inspect.getsource(thing)))
    node = tree if isinstance(thing, ModuleType) else tree.body[0]
    if isinstance(node, Function):
        yield from (f"\n### {name}\n", signature(node), docstring(doc(node)))
        return
    assert isinstance(node, ast.Module | ast.ClassDef)
    hidden = _INTERNAL_METHODS.get(name, set())
    functions = [each for each in node.body if isinstance(each, Function) and each.name not in hidden]
    made = constructor_arguments(node, functions) if isinstance(node, ast.ClassDef) else None
    functions += inherited(thing)
    public = [each for each in functions if not each.name.startswith("_") and "overload" not in decorators(each)]
    if inspect.isclass(thing) and issubclass(thing, totalorder.Error) and thing is not totalorder.Error:
        yield f"- `{name}`: {one_line(doc(node))}"
        return
    yield f"\n### {name}\n"
    if isinstance(node, ast.ClassDef):
        yield code(f"class {name}", made, "")
    yield docstring(doc(node))
    brief = [each for each in public if is_property(each) and not SECTION.search(doc(each) + "\n")]
    if brief:
        yield "**Properties**\n"
    yield from (f"- `{each.name}: {annotation(each.returns)}`: {one_line(doc(each))}" for each in brief)
    for each in public:
        if each not in brief:
            yield from (f"\n#### {name}.{each.name}\n", signature(each), docstring(doc(each)))


def inherited(thing: Any) -> Iterator[Function]:
    """Yield the methods that a class takes from a base class without a section of its own."""
    for base in getattr(thing, "__bases__", ()):
        if base.__name__ in _INTERNAL_BASES:
            members = ast.iter_child_nodes(class_of(base))
            yield from (each for each in members if isinstance(each, Function) and each.name not in vars(thing))


def class_of(cls: type) -> ast.ClassDef:
    """Return the definition of a class, which `inspect` cannot find if it is compiled."""
    tree = ast.parse(source_of(cls.__module__, Path(__file__).parents[1]).read_text(encoding="utf-8"))
    return next(each for each in tree.body if isinstance(each, ast.ClassDef) and each.name == cls.__name__)


def signature(node: Function) -> str:
    if is_property(node):
        return code(node.name, None, f": {annotation(node.returns)}")
    head = "async " * isinstance(node, ast.AsyncFunctionDef) + node.name
    return code(head, arguments(node.args), f" -> {annotation(node.returns)}")


def is_property(node: Function) -> bool:
    return bool(decorators(node) & {"property", "cached_property"})


def decorators(node: Function) -> set[str]:
    return {ast.unparse(decorator) for decorator in node.decorator_list}


def constructor_arguments(node: ast.ClassDef, functions: list[Function]) -> list[str] | None:
    """Return the arguments of `__init__`, or else the fields. Return None if both are inherited."""
    for function in functions:
        if function.name == "__init__":
            return arguments(function.args)
    fields = [each for each in node.body if isinstance(each, ast.AnnAssign) and isinstance(each.target, ast.Name)]
    found = [
        f"{ast.unparse(each.target)}: {annotation(each.annotation)}"
        + (f" = {ast.unparse(each.value)}" if each.value else "")
        for each in fields
        if not ast.unparse(each.target).startswith("_")
    ]
    by_name = any("kw_only=True" in ast.unparse(decorator) for decorator in node.decorator_list)
    return ["*" for _ in found[:1] if by_name] + found or None


def arguments(given: ast.arguments) -> list[str]:
    """Return the arguments as written, without those that exist only for tests."""
    plain = [*given.posonlyargs, *given.args]
    defaults = [*[None] * (len(plain) - len(given.defaults)), *given.defaults]
    found = [argument(*pair) for pair in zip(plain, defaults, strict=True) if pair[0].arg not in _HIDDEN]
    if given.vararg:
        found.append(f"*{given.vararg.arg}")
    elif given.kwonlyargs:
        found.append("*")
    named_only = zip(given.kwonlyargs, given.kw_defaults, strict=True)
    found += [argument(*pair) for pair in named_only if pair[0].arg not in _HIDDEN]
    return [*found, f"**{given.kwarg.arg}"] if given.kwarg else found


def argument(given: ast.arg, default: ast.expr | None) -> str:
    text = f"{given.arg}: {annotation(given.annotation)}" if given.annotation else given.arg
    return text if default is None else f"{text} = {ast.unparse(default)}"


def annotation(node: ast.expr | None) -> str:
    """Return an annotation without the quotes of a forward reference."""
    return (
        str(node.value)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
        else ast.unparse(node or ast.Constant(None))
    )


def code(head: str, given: list[str] | None, tail: str) -> str:
    line = head + (f"({', '.join(given)})" if given is not None else "") + tail
    if given and len(line) > _WIDTH:
        line = f"{head}(\n" + "".join(f"    {each},\n" for each in given) + f"){tail}"
    return f"```python\n{line}\n```\n"


def doc(node: ast.Module | ast.ClassDef | Function) -> str:
    text = ast.get_docstring(node)
    assert text, f"{getattr(node, 'name', 'a module')} has no docstring"
    return text
