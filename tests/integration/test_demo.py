"""Runs the demo as a user does, and checks its verdict and that it cleans up however it ends."""

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import wait_until

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(900)]

_COMMAND = [sys.executable, "-c", "from totalorder.cli.app import main; main()", "demo", "--quick", "--json"]
_TIMEOUT_S = 600
_HERE = "here"


def _start(temporary: Path) -> subprocess.Popen[bytes]:
    """Start the demo with its own temporary directory, which identifies its processes and files, from another one."""
    (temporary / _HERE).mkdir()
    return subprocess.Popen(
        _COMMAND,
        env={**os.environ, "TMPDIR": str(temporary)},
        cwd=temporary / _HERE,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        start_new_session=True,
    )


def _processes(temporary: Path) -> list[str]:
    """Command lines of every process whose temporary files go there (a zombie has none)."""
    mark = f"TMPDIR={temporary}".encode()
    found = []
    for folder in Path("/proc").glob("[0-9]*"):
        try:
            if any(each.startswith(mark) for each in (folder / "environ").read_bytes().split(b"\0")):
                found.append((folder / "cmdline").read_bytes().replace(b"\0", b" ").decode())
        except OSError:  # it has ended meanwhile, or is another user's
            continue
    return found


def _left_behind(temporary: Path) -> list[str]:
    # The JVM keeps a file for each process and removes it at its next start.
    folders = (*temporary.iterdir(), *(temporary / _HERE).iterdir())
    files = [path.name for path in folders if path.name != _HERE and not path.name.startswith("hsperfdata")]
    return _processes(temporary) + files


def test_quick_run_keeps_every_guarantee_and_plain_consumers_do_not(tmp_path: Path) -> None:
    with _start(tmp_path) as demo:
        out, log = demo.communicate(timeout=_TIMEOUT_S)
    assert demo.returncode == 0, log.decode()
    found = json.loads(out)
    assert found["ok"]
    assert found["events"] == found["stamps"] == 2_000
    ours = found["ours"]
    assert ours["agreement"]["subscriber_pairs"] == 1
    assert ours["agreement"]["event_pairs"] > 10_000
    assert ours["agreement"]["disagreements"] == ours["missing"] == ours["repeated"] == ours["foreign"] == 0
    live = found["live"]
    assert live["agreement"]["subscriber_pairs"] == 5
    assert live["agreement"]["event_pairs"] > 500_000
    assert live["deliveries"] > 1_000
    assert live["agreement"]["disagreements"] == live["missing"] == live["repeated"] == live["foreign"] == 0
    assert found["plain"]["agreement"]["disagreements"] > 0
    assert 0 < live["longest_pause_ms"] < ours["longest_pause_ms"], "only the stamps wait for the restarted job"
    assert found["stamps_bytes_per_event"] > 0
    proof = found["proof"]
    assert proof["events"] == 2_000
    # Events that a killed board recorded last and then received again may have no receipt.
    assert ours["deliveries"] - ours["again"] <= proof["deliveries"] - live["deliveries"] <= ours["deliveries"]
    assert {audit["verdict"] for audit in proof["audits"]} == {"holds", "information"}
    assert len(proof["audits"]) > 10
    assert "publishing" in log.decode()
    assert _left_behind(tmp_path) == []


@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGKILL, -signal.SIGKILL)])
@pytest.mark.long
def test_interrupted_run_leaves_no_processes_or_files(tmp_path: Path, number: signal.Signals, code: int) -> None:
    with _start(tmp_path) as demo:
        # Wait for Spark's JVM, which is the hardest process to clean up.
        wait_until(
            lambda: any("pyspark-shell" in command for command in _processes(tmp_path)),
            "Spark to start",
            bound_s=_TIMEOUT_S,
        )
        demo.send_signal(number)
        demo.communicate(timeout=_TIMEOUT_S)
    assert demo.returncode == code
    wait_until(lambda: not _left_behind(tmp_path), f"the end of {_left_behind(tmp_path)}", bound_s=_TIMEOUT_S)
