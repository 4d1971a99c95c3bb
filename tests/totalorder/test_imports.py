"""Modules form no cycle. `make lint` checks the layers, which pyproject.toml lists."""

import ast
import subprocess
import sys
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import find_spec
from pathlib import Path

from totalorder import subscriber

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("totalorder", "sequencer", "streaming", "sinks", "bench")


def called_name(call):
    """Return the last name of the called expression, such as "b" for `a.b()`, or "" if it has none."""
    return getattr(call.func, "attr", None) or getattr(call.func, "id", "")


@cache
def graph():
    """Each module of the product, with the modules that it imports anywhere: in functions and for types too."""
    paths = {}
    for folder in FOLDERS:
        for path in (ROOT / folder).rglob("*.py"):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
            paths[name if folder == "totalorder" else f"totalorder.{name}"] = path
    found = {}
    for module, path in paths.items():
        names = set()
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Import):
                names |= {alias.name for alias in node.names}
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{path} has a relative import"
                children = (f"{node.module}.{alias.name}" for alias in node.names)
                names |= {child if child in paths else node.module for child in children}
            elif isinstance(node, ast.Call) and called_name(node).endswith("import_module"):
                names |= {each.value for each in node.args if isinstance(each, ast.Constant)}
        found[module] = names & paths.keys() - {module}
    # The top-level package loads its names on first use, so importing it imports nothing else.
    return found | {"totalorder": set()}


def test_modules_form_no_cycle():
    assert len(list(TopologicalSorter(graph()).static_order())) == len(graph())


def test_nothing_that_reads_a_domain_can_import_numba():
    users = {"totalorder._jit"}
    while more := {module for module, imports in graph().items() if imports & users} - users:
        users |= more
    assert "totalorder.sequencer.engine" in users
    assert not {module.split(".")[1] for module in users} & {"cdc", "export", "kafka", "relay", "sites", "subscriber"}


def test_the_kafka_package_does_not_shadow_kafka_python():
    assert not Path(find_spec("kafka").origin).is_relative_to(ROOT / "totalorder")


def test_a_reader_loads_nothing_that_only_a_subscriber_needs():
    program = "import sys, totalorder; totalorder.Reader; print(*sys.modules)"
    loaded = set(subprocess.check_output([sys.executable, "-c", program], text=True).split())
    assert "totalorder.subscriber.api.reader" in loaded
    assert not loaded & {"asyncio", "nanoarrow", "totalorder.subscriber.session.session"}


def test_every_name_of_the_subscriber_package_loads():
    assert all(getattr(subscriber, name) for name in subscriber.__all__)
    assert set(subscriber.__all__) <= set(dir(subscriber))
    assert not hasattr(subscriber, "Subscribers")
