"""Imports point one way: packages form layers, and modules form no cycle."""

import ast
from functools import cache
from graphlib import TopologicalSorter
from importlib.util import find_spec
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("totalorder", "sequencer", "subscriber", "streaming", "sinks", "relay", "edge", "bench")
FOLDERS += ("cdc", "sites", "monitoring", "upgrade")
LAYERS = {
    # From the top down. A name may import the names on later lines, and those on its own line.
    "totalorder": [
        "entry cli",
        "bench demo upgrade",
        "export",
        "cdc sinks relay edge sites spark",
        "streaming subscriber monitoring",
        (
            "broker class_archives config config_file control_keys defects interrupts jars java local_cluster "
            "spark_versions wait_notice _reaper"
        ),
        "kafka",
        "sequencer",
        "_jit",
        "errors text user_input",
    ],
    "totalorder.subscriber": [
        "api",
        "live",
        "session standby",
        "fetch options validation",
        "positions",
        "monitoring",
        "batch event filters live_position payloads position start",
        "reading",
        "delivery",
    ],
    "totalorder.streaming": [
        "job daemon service runner recover standby",
        "recovery",
        "driver",
        "query",
        "source",
        "checkpoint",
        "spark",
    ],
}
EXCEPTIONS = {
    # Programs that call the command line.
    "totalorder.streaming.job imports totalorder.cli.app",
    "totalorder.sinks.job imports totalorder.cli.app",
    "totalorder.demo.command imports totalorder.cli.app",
    "totalorder.demo.worker imports totalorder.cli.app",
    # The edge demo is a program too, and shares the main demo's process supervisor.
    "totalorder.edge.demo.cluster imports totalorder.demo.processes",
    "totalorder.edge.demo.run imports totalorder.demo.processes",
    # `federation=` selects these sources, which import neither Reader nor Subscriber.
    "totalorder.subscriber.api.reader imports totalorder.sites.reading",
    "totalorder.subscriber.api.subscriber imports totalorder.sites.subscribing",
    # For an annotation only.
    "totalorder.errors imports totalorder.sequencer.wire.stamps",
}
MAX_MODULES = 16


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
            elif isinstance(node, ast.Call) and ast.unparse(node.func).endswith("import_module"):
                names |= {each.value for each in node.args if isinstance(each, ast.Constant)}
        found[module] = names & paths.keys() - {module}
    # The top-level package loads its names on first use, so importing it imports nothing else.
    return found | {"totalorder": set()}


def child_of(package, module):
    return module.removeprefix(f"{package}.").partition(".")[0] if module.startswith(f"{package}.") else None


@pytest.mark.slow
@pytest.mark.parametrize("package", LAYERS)
def test_a_package_imports_only_lower_layers(package):
    level = {name: number for number, line in enumerate(LAYERS[package]) for name in line.split()}
    assert {child_of(package, module) for module in graph()} - {None} == level.keys(), "give each name a layer"
    upward = [
        f"{module} imports {imported}"
        for module, imports in graph().items()
        for imported in imports
        if child_of(package, module) and child_of(package, imported)
        if level[child_of(package, imported)] < level[child_of(package, module)]
    ]
    assert set(upward) - EXCEPTIONS == set()


def test_modules_form_no_cycle():
    assert len(list(TopologicalSorter(graph()).static_order())) == len(graph())


def test_the_kafka_layer_knows_only_the_wire_formats_of_the_sequencer():
    imported = {name for module, names in graph().items() if module.startswith("totalorder.kafka") for name in names}
    assert {child_of("totalorder.sequencer", name) for name in imported} == {None, "wire"}


def test_the_kafka_package_does_not_shadow_kafka_python():
    assert not Path(find_spec("kafka").origin).is_relative_to(ROOT / "totalorder")


def test_no_directory_has_too_many_modules():
    folders = [path.parent for folder in FOLDERS for path in (ROOT / folder).rglob("__init__.py")]
    sizes = {str(folder.relative_to(ROOT)): len(list(folder.glob("[!_]*.py"))) for folder in folders}
    assert {folder: size for folder, size in sizes.items() if size > MAX_MODULES} == {}
