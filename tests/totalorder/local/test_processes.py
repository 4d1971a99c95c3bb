"""No process or file outlives the demo, even after an error or kill -9."""

import os
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack
from pathlib import Path

import pytest
from waiting import is_alive, wait_until

from totalorder.errors import Error
from totalorder.jobs.spark.scratch import Scratch
from totalorder.local.processes import Processes

_TIMEOUT_S = 30
# A stand-in for the demo. It starts a worker that waits for commands, and then waits too.
_DEMO = """
import threading
from totalorder.local.processes import Processes
with Processes("totalorder.demo.worker") as processes:
    process = processes.start("idle", "produce")
    print(process.pid, processes.folder, flush=True)
    threading.Event().wait()
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM, signal.SIGINT])
def test_nothing_outlives_the_demo(number: signal.Signals) -> None:
    with subprocess.Popen([sys.executable, "-c", _DEMO], stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as demo:
        assert demo.stdout is not None
        pid, folder = demo.stdout.readline().decode().split(maxsplit=1)
        assert is_alive(int(pid))
        demo.send_signal(number)
    wait_until(
        lambda: not is_alive(int(pid)) and not Path(folder.strip()).exists(),
        "the worker and the folder are removed",
        bound_s=_TIMEOUT_S,
    )


def test_the_folder_stays_until_sparks_jvm_has_released_its_temporary_directory() -> None:
    with ExitStack() as stack:
        processes = stack.enter_context(Processes())
        scratch = Scratch(str(processes.folder))
        closing = threading.Thread(target=stack.pop_all().close)
    closing.start()
    closing.join(1)
    assert scratch.path.exists()

    scratch.remove()
    closing.join(_TIMEOUT_S)
    assert not processes.folder.exists()


def test_a_process_that_dies_is_an_error_with_the_end_of_its_log() -> None:
    with Processes("totalorder.demo.worker") as processes:
        process = processes.start("broken", "no-such-role")
        with pytest.raises(Error, match=r"'broken' ended with code 1[\s\S]*KeyError"):
            processes.until(lambda: False, what="Nothing", timeout_s=_TIMEOUT_S)
        folder = processes.folder
    assert process.code == 1
    assert not folder.exists()


def test_waiting_has_an_end_that_names_what_was_awaited() -> None:
    with (
        Processes("totalorder.demo.worker") as processes,
        pytest.raises(Error, match=r"The tide took longer than 0.1 s"),
    ):
        processes.until(lambda: False, what="The tide", timeout_s=0.1)


def test_a_process_that_is_crashed_on_purpose_is_no_error() -> None:
    with Processes("totalorder.demo.worker") as processes:
        process = processes.start("idle", "produce")
        processes.crash(process)
        assert process.code == -signal.SIGKILL
        processes.check()
        assert not processes.running
    with pytest.raises(ProcessLookupError):
        os.killpg(process.pid, 0)
