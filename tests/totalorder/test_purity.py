"""The pure packages have no clock, I/O or randomness of their own. This limits what they may import and call."""

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
CALCULATING = {
    "bisect", "collections", "contextlib", "cryptography", "dataclasses", "functools", "hashlib", "heapq", "hmac",
    "itertools", "json", "math", "nanoarrow", "numba", "numpy", "pyarrow", "re", "struct", "typing", "zlib",
    "zstandard", "array", "base64", "enum", "msgspec", "operator",
}  # fmt: skip
"""Libraries that only compute."""
RECORDS = {"totalorder.kafka.block", "totalorder.kafka.transport"}
"""The value types of fetched records."""
PACKAGES = {
    "sequencer": {"totalorder._jit", "totalorder.errors", "totalorder.sequencer"},
    "sequencer/wire": {"totalorder.errors", "totalorder.sequencer.wire"},
    "totalorder/subscriber/delivery": {
        "totalorder.errors",
        "totalorder.sequencer.wire",
        "totalorder.subscriber.delivery",
        *RECORDS,
    },
    "totalorder/subscriber/reading": {
        *("totalorder.errors", "totalorder.sequencer.wire"),
        *("totalorder.subscriber.delivery", "totalorder.subscriber.reading", *RECORDS),
    },
    "totalorder/subscriber/live/ordering": {
        *("totalorder.sequencer.wire", "totalorder.subscriber.delivery", "totalorder.subscriber.live.ordering"),
        *("totalorder.subscriber.event", "totalorder.subscriber.live_position", *RECORDS),
        "totalorder.subscriber.fetch.topic_names",
    },
    "totalorder/relay/core": {
        *("totalorder.errors", "totalorder.relay.core", "totalorder.sequencer.wire"),
        *("totalorder.subscriber.position", "totalorder.subscriber.live_position", "totalorder.subscriber.witness"),
    },
    "totalorder/relay/overlay": {"totalorder.errors", "totalorder.relay.core", "totalorder.relay.overlay"},
    "totalorder/sites/core": {"totalorder.errors", "totalorder.sequencer.wire", "totalorder.sites.core"},
    "totalorder/edge/core": {"totalorder.errors", "totalorder.edge.core"},
}
SEEDED = {"totalorder/edge/core"}
"""Packages that take a `Random` from their caller. They may name the class, but must not create one."""
FORBIDDEN_CALLS = {"open", "input", "print", "exec", "eval", "__import__", "Random"}


def imported(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and ast.unparse(node) != "from io import BytesIO":
            yield "." * node.level + (node.module or "")


def impurities(source: str, packages: set[str]) -> list[str]:
    """The imports and calls in a file that a pure package may not have."""
    tree = ast.parse(source)
    found = [
        name
        for name in imported(tree)
        if name.partition(".")[0] not in CALCULATING
        and not any(name == package or name.startswith(f"{package}.") for package in packages)
    ]
    calls = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    found += [call.id for call in calls if isinstance(call, ast.Name) and call.id in FORBIDDEN_CALLS]
    # numpy and cryptography offer randomness, and Arrow and zstandard offer files.
    attributes = {node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    return found + sorted(
        attributes & {"random", "generate", "memory_map", "OSFile", "from_path", "from_url", "open", "fs", "datetime64"}
    )


@pytest.mark.parametrize("package", sorted(PACKAGES))
def test_pure_package_uses_no_clock_randomness_or_io(package: str) -> None:
    files = sorted((ROOT / package).rglob("*.py"))
    assert len(files) > 4
    sources = {path.name: path.read_text(encoding="utf-8") for path in files}
    if package in SEEDED:
        sources = {name: source.replace("from random import Random\n", "") for name, source in sources.items()}
    wrong = {name: impurities(source, PACKAGES[package]) for name, source in sources.items()}
    assert not {name: found for name, found in wrong.items() if found}


def test_the_scheduler_of_concurrent_handlers_is_pure() -> None:
    assert not impurities((ROOT / "totalorder/subscriber/handlers/scheduler.py").read_text(encoding="utf-8"), set())


@pytest.mark.parametrize(
    "source",
    [
        "import time",
        "from io import BytesIO, FileIO",
        "from random import Random",
        "from totalorder.subscriber.session.session import Session",
        "from totalorder.sequencerish import step",
        "import numpy as np\nnp.random.default_rng()",
        "def f():\n    import socket",
        "open('file')",
    ],
)
def test_purity_check_detects_a_violation(source: str) -> None:
    assert impurities(source, PACKAGES["sequencer"])


def test_subscriber_imports_only_the_wire_formats_of_the_sequencer() -> None:
    files = sorted((ROOT / "totalorder/subscriber").rglob("*.py"))
    found = {name for path in files for name in imported(ast.parse(path.read_text(encoding="utf-8")))}
    of_it = {name for name in found if name.startswith("totalorder.sequencer")}
    assert of_it, "it reads stamps"
    assert not {name for name in of_it if not name.startswith("totalorder.sequencer.wire")}
