"""The library in an application's process: forks, greenlets, a damaged numba cache and warning filters."""

import os
import subprocess
import sys

import pytest

from totalorder._jit import compiled
from totalorder.errors import EnvironmentProblem
from totalorder.kafka.decoding.compiler import compile_kernel

pytestmark = pytest.mark.slow

START_LOADING = """
from totalorder.kafka.decoding.compiler import BURST, LOADER
for _ in range(BURST // 100):
    LOADER.count(1_000)
"""
FORK = """
import os, signal, threading, time
import numba
from numba.core import event

class Hold(event.Listener):
    def on_start(self, _):
        if not holding.is_set():
            holding.set()
            time.sleep(0.5)
    def on_end(self, _):
        pass

holding = threading.Event()
event.register("numba:llvm_lock", Hold())
{start}
assert holding.wait(60)
if os.fork() == 0:
    signal.alarm(30)
    os._exit(0 if numba.njit(lambda n: n + 1)(1) == 2 and LOADER.compiled else 1)
assert os.wait()[1] == 0
"""
PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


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


@pytest.fixture(params=["filled", pytest.param("empty", marks=pytest.mark.long)])
def cache(request, tmp_path):
    """The environment for the decoder's cache."""
    compile_kernel()
    return {"NUMBA_CACHE_DIR": tmp_path} if request.param == "empty" else {}


def test_a_child_that_is_forked_during_the_load_can_compile_and_has_the_decoder(cache):
    run(FORK.format(start=START_LOADING), **cache)


@pytest.mark.long
@pytest.mark.parametrize("library", PATCHES)
def test_a_greenlet_can_fork_or_compile_during_the_load(library, cache):
    start = f"import time; {START_LOADING}time.sleep(0.01)"
    rest = "import numba; assert numba.njit(lambda n: n + 1)(1) == 2"
    run(f"{PATCHES[library]}\n{start}\n{rest}", **cache)
    fork = "import os\nif os.fork() == 0: os._exit(LOADER.compiled is None)\nassert os.wait()[1] == 0"
    run(f"{PATCHES[library]}\n{start}\n{fork}", **cache)


def test_a_child_loads_the_decoder_if_its_parent_had_not_started_to():
    run(f"""
import os
from totalorder.kafka.decoding.compiler import LOADER
if os.fork() == 0:
    exec({START_LOADING!r})
    while not LOADER.count(5_000):
        pass
    os._exit(0)
assert os.wait()[1] == 0
""")


@pytest.mark.parametrize("library", PATCHES)
def test_other_greenlets_run_during_the_load(library, cache):
    done = run(
        f"""{PATCHES[library]}
import time
{START_LOADING}
turns = 0
while LOADER.compiled is None:
    turns += 1
    time.sleep(0.0001)
print(turns)
""",
        **cache,
    )
    assert int(done.stdout) >= (100 if cache else 3)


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
def test_the_decoder_and_the_jobs_kernels_recover_from_emptied_cache_files(tmp_path):
    program = """
from totalorder.kafka.decoding.compiler import LOADER
from totalorder.sequencer import kernel
LOADER.load(), kernel.warm()
print(len(LOADER.compiled.scan.stats.cache_hits), len(kernel.gather_into.stats.cache_hits))
"""
    run(program, NUMBA_CACHE_DIR=tmp_path)
    for file in tmp_path.rglob("*.nb?"):
        file.write_bytes(b"")
    assert [run(program, NUMBA_CACHE_DIR=tmp_path).stdout for _ in range(2)] == ["0 0\n", "1 1\n"]


@pytest.mark.parametrize("first", ["totalorder.local.domain", "totalorder.monitoring.probe"])
def test_kafka_python_is_imported_without_warnings_and_the_filters_stay(first):
    run(f"""
import numpy, warnings
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    import {first}, kafka
    assert not [str(each.message) for each in caught][:1]
    assert not [each for each in warnings.filters if "_text" in str(each)]
""")
