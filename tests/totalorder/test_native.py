"""The compiled modules are in use, and only ever with the sources that they were built from."""

import shutil
import subprocess
import sys
from importlib import import_module
from pathlib import Path

import pytest

from totalorder import _native

PACKAGE = Path(_native.__file__).parent
IS_COMPILED = """
from totalorder._native import is_compiled
from totalorder.kafka.decoding import kernel
print(is_compiled(kernel), kernel.varint(bytes([3]), 0, 1))
"""


@pytest.mark.parametrize("module", _native.MODULES)
def test_the_module_is_compiled(module):
    """Otherwise the tests that compare both builds would compare Python with itself."""
    assert _native.is_compiled(import_module(module)), _native.REMEDY


@pytest.fixture
def decoding(tmp_path):
    """The decoder's folder in a copy of the package."""
    copy = tmp_path / "totalorder"
    shutil.copytree(PACKAGE / "kafka" / "decoding", copy / "kafka" / "decoding")
    for name in ("__init__.py", "__init__.pyi", "_native.py", "kafka/__init__.py"):
        shutil.copy(PACKAGE / name, copy / name)
    return copy / "kafka" / "decoding"


def imported(folder):
    """Returns whether a new process uses the compiled kernel, and what it logs."""
    command = [sys.executable, "-c", f"import sys; sys.path.insert(0, {str(folder)!r}){IS_COMPILED}"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert done.stdout.endswith("(-2, 1)\n")
    return done.stdout.startswith("True"), done.stderr


@pytest.mark.parametrize("name", ["kernel.py", "kernel.pxd", "primitives.pxd", "checksums.h"])
def test_a_stale_build_is_reported_and_not_used(decoding, tmp_path, name):
    source = (decoding / name).read_bytes()
    (decoding / name).write_bytes(source + b"\n")
    is_compiled, log = imported(tmp_path)
    assert not is_compiled
    assert "its source has changed since it was compiled. Run make setup" in log

    (decoding / name).write_bytes(source)
    assert imported(tmp_path) == (True, "")


def test_a_missing_build_is_not_reported_at_import(decoding, tmp_path):
    _native.build_of(decoding / "kernel.py").unlink()
    assert imported(tmp_path) == (False, "")


def test_a_build_that_cannot_be_loaded_is_reported_and_not_used(decoding, tmp_path):
    """A wheel may have been built on a system with a newer C library."""
    _native.build_of(decoding / "kernel.py").write_bytes(b"rubbish")
    is_compiled, log = imported(tmp_path)
    assert not is_compiled
    assert "cannot be loaded" in log
