"""A helper process that runs one program and ends it on request, or when the owning process dies.

Usage: `python -I -S _reaper.py OWNER_PID GRACE_S REMOVE LOG PROGRAM…`. It uses only the standard library.

Standard input is a pipe held by the owner. The byte `s` stops the program with SIGTERM, followed by SIGKILL after
GRACE_S seconds. The byte `k` kills it, and so does end of file, which means that the owner has died. A forked child of
the owner may keep the pipe open, so the parent's pid is watched too. On Linux the program also dies if this process is
killed.

REMOVE, if not empty, is a directory to delete when the owner dies. The program's output is appended to LOG. Standard
output has two lines: the program's pid and, at the end, its exit code.
"""

import contextlib
import ctypes
import os
import select
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable

_PARENT_CHECK_S = 0.5
_PR_SET_PDEATHSIG = 1


def main() -> int:
    owner, grace_s, remove, log = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3], sys.argv[4]
    # The owner handles Ctrl-C and SIGTERM, and then instructs this process.
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    with open(log, "ab") as output:
        child = subprocess.Popen(
            sys.argv[5:], stdin=subprocess.DEVNULL, stdout=output, stderr=output, preexec_fn=_before_exec(os.getpid())
        )
    _report(child.pid)
    owner_gone = False
    try:
        owner_gone = _watch(child, owner, grace_s)
    finally:
        child.kill()
        code = child.wait()
        if remove and owner_gone:
            shutil.rmtree(remove, ignore_errors=True)
        _report(code)
    return 0


def _before_exec(guard: int) -> Callable[[], None]:
    """Returns the child's pre-exec hook. It restores default signals and, on Linux, makes the child die with us."""
    prctl = ctypes.CDLL(None).prctl if sys.platform == "linux" else None

    def prepare() -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_DFL)
        if prctl is not None:
            prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
            if os.getppid() != guard:  # The parent died before the prctl call.
                os._exit(1)

    return prepare


def _watch(child: subprocess.Popen[bytes], owner: int, grace_s: float) -> bool:
    """Waits until the child has exited or must be killed. Returns True if the reason is that the owner died."""
    ended, notice = os.pipe()
    os.set_blocking(notice, False)
    signal.set_wakeup_fd(notice)
    signal.signal(signal.SIGCHLD, lambda _number, _frame: None)
    while child.poll() is None:
        if os.getppid() != owner:
            return True
        ready, _, _ = select.select([0, ended], [], [], _PARENT_CHECK_S)
        if ended in ready:
            os.read(ended, 64)
        if 0 in ready:
            order = os.read(0, 1)
            if order == b"s":
                child.terminate()
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.wait(grace_s)
            return not order
    return False


def _report(number: int) -> None:
    with contextlib.suppress(OSError):  # The owner may have closed the pipe.
        os.write(1, f"{number}\n".encode())


if __name__ == "__main__":
    sys.exit(main())
