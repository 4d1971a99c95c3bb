"""The folders are installed, imports stay light, and the pins match the dependencies."""

import importlib.metadata
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest
from harness.fresh_python import needed_by, split_extras

import totalorder

ROOT = Path(__file__).resolve().parents[2]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
HEAVY = {"pyspark", "delta", "pandas", "kafka", "pyarrow", "numpy"}


def imported_by(statement: str) -> set[str]:
    """The top-level modules that a fresh Python has loaded after the statement."""
    code = f"{statement}\nimport sys\nprint(*sys.modules)"
    said = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=120)
    return {name.partition(".")[0] for name in said.stdout.split()}


def test_every_top_level_package_is_installed() -> None:
    top_level = {path.parent.name for path in ROOT.glob("*/__init__.py")} | {"conf"}
    assert top_level == set(PROJECT["tool"]["setuptools"]["package-dir"].values())


def test_editors_find_every_top_level_package() -> None:
    (folder,) = PROJECT["tool"]["pyright"]["extraPaths"]
    links = {f"totalorder.{link.name}": link.resolve() for link in (ROOT / folder / "totalorder").iterdir()}
    packages = {name: ROOT / path for name, path in PROJECT["tool"]["setuptools"]["package-dir"].items()}

    assert links.pop("totalorder.__init__.pyi") == packages["totalorder"] / "__init__.pyi"
    assert links.pop("totalorder.__init__.py") == packages.pop("totalorder") / "__init__.py"
    assert links == packages


def test_version_is_stated_once_in_effect() -> None:
    assert totalorder.__version__ == PROJECT["project"]["version"] == importlib.metadata.version("totalorder")


@pytest.mark.parametrize("extra", ["jobs", "spark", "cdc", "demo", "bench"])
def test_an_extra_that_has_installed_confluent_kafka_still_does(extra: str) -> None:
    assert "confluent-kafka" in needed_by(f"totalorder[{extra}]")


def test_every_public_name_is_there() -> None:
    for name in totalorder.__all__:
        assert getattr(totalorder, name) is not None
    with pytest.raises(AttributeError, match="attribute nonsense"):
        _ = totalorder.nonsense


def test_completion_offers_every_public_name() -> None:
    """Including the names of extras, which `import *` leaves out."""
    relay = {"AccessDenied", "AsyncRelayReader", "RelayReader", "RelayUnavailable"}
    edge = {"EdgeEvent", "EdgeGroup", "Missed", "Place", "Uplink"}
    assert set(dir(totalorder)) == {
        *totalorder.__all__,
        "DjangoPositions",
        "KafkaPositions",
        "KafkaTransaction",
        "Service",
        "SqlAlchemyPositions",
        "State",
        *relay,
        *edge,
    }


def test_importing_the_package_loads_no_heavy_modules() -> None:
    assert not imported_by("import totalorder; totalorder.Error") & (HEAVY | {"rich", "typer"})


def test_setup_can_find_java_and_fetch_jars_before_any_dependency_is_installed() -> None:
    code = "import totalorder.jars, totalorder.local.java"
    subprocess.run([sys.executable, "-S", "-c", code], cwd=ROOT, check=True, timeout=120)


def test_the_subscriber_needs_no_spark() -> None:
    assert not imported_by("from totalorder import Subscriber") & {"pyspark", "delta", "pandas", "py4j", "pyarrow"}


def test_cryptography_is_not_loaded_without_a_key_pair() -> None:
    signs = "s = Signatures(keys=('k' * 32,), domain='d'); assert s.hold(b'1', 's', s.signer('s').sign(b'1'))"
    assert "cryptography" not in imported_by(f"from totalorder.sequencer.wire.signing import Signatures; {signs}")


def test_receipts_are_made_without_pyarrow() -> None:
    """pyarrow takes 35 MB, and half a second to import pandas if that is installed."""
    row = "dict.fromkeys(('generation', 'sequence', 'topic', 'source', 'offset', 'n', 'g', 'delivered_ms'), one)"
    made = (
        "import numpy as np; from totalorder.sequencer.wire.receipts import Receipts, encode_receipts\n"
        "from totalorder.sequencer.wire.stamps import Source; one = np.ones(1, dtype=np.int64); no = one == 0\n"
        f"columns = {row} | {{'topic': one * 0, 'source': one * 0, 'redelivered': no, 'lost': no}}\n"
        "receipts = Receipts(domain='d', id='s', nonce='n', topics=('a',), sources=(Source('a', 'i', 0),), **columns)\n"
        "assert encode_receipts(receipts)"
    )
    assert not imported_by(made) & {"pandas", "pyarrow"}


def test_the_command_line_loads_nothing_heavy_before_it_knows_the_command() -> None:
    assert not imported_by("from totalorder.cli.app import build_app; build_app()") & HEAVY


def test_constraints_pin_every_installed_package_and_nothing_else() -> None:
    lines = [line for line in (ROOT / "constraints.txt").read_text().splitlines() if not line.startswith("#")]
    assert all(re.fullmatch(r"[\w.-]+==[\w.]+", line) for line in lines)
    pinned = {normal(line.partition("==")[0]) for line in lines}
    needed = needed_by("totalorder[dev]")
    names = {normal(split_extras(requirement)[0]) for requirement in needed} - {"totalorder"}
    assert pinned == names | {"setuptools", "cython"}


def normal(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()
