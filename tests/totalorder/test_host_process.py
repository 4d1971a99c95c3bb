"""The library in an application's process: a damaged numba cache and warning filters."""

import os
import subprocess
import sys

import pytest

from totalorder._jit import compiled
from totalorder.errors import EnvironmentProblem

pytestmark = pytest.mark.slow


def run(program, **environment):
    done = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {name: str(value) for name, value in environment.items()},
        capture_output=True,
        text=True,
        timeout=240,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done


@pytest.fixture
def double(tmp_path):
    """A function that compiles quickly and has a cache of its own."""
    (path := tmp_path / "small.py").write_text("def double(n):\n    return 2 * n\n")
    scope = {"__name__": "builtins"}
    exec(compile(path.read_text(), path, "exec"), scope)
    return scope["double"]


@pytest.mark.parametrize(("suffix", "content"), [("nbi", b""), ("nbc", b"damaged")])
def test_a_damaged_cache_file_is_replaced(double, tmp_path, suffix, content):
    assert compiled(double)(1) == 2
    [file] = (tmp_path / "__pycache__").glob(f"*.{suffix}")
    file.write_bytes(content)
    assert compiled(double)(2) == 4
    healed = compiled(double)
    assert (healed(3), len(healed.stats.cache_hits)) == (6, 1)


def test_the_error_names_a_damaged_cache_that_cannot_be_replaced(double, tmp_path):
    compiled(double)(1)
    [file] = (tmp_path / "__pycache__").glob("*.nbi")
    file.unlink()
    file.mkdir()
    with pytest.raises(EnvironmentProblem, match=f"Delete {file.parent}"):
        compiled(double)(1)
    file.rmdir()
    assert compiled(double)(1) == 2


@pytest.mark.long
def test_the_jobs_kernels_recover_from_emptied_cache_files(tmp_path):
    program = """
from totalorder.sequencer import kernel
kernel.warm()
print(len(kernel.gather_into.stats.cache_hits))
"""
    run(program, NUMBA_CACHE_DIR=tmp_path)
    for file in tmp_path.rglob("*.nb?"):
        file.write_bytes(b"")
    assert [run(program, NUMBA_CACHE_DIR=tmp_path).stdout for _ in range(2)] == ["0\n", "1\n"]


@pytest.mark.parametrize("first", ["totalorder.local.domain", "totalorder.kafka.kafka_python.probe"])
def test_kafka_python_is_imported_without_warnings_and_the_filters_stay(first):
    run(f"""
import numpy, warnings
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    import {first}, kafka
    assert not [str(each.message) for each in caught][:1]
    assert not [each for each in warnings.filters if "_text" in str(each)]
""")
