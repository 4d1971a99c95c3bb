"""Compares the compiled decoder with its Python source on damaged input, under AddressSanitizer (`make fuzz-native`).

It needs gcc on Linux. Each buffer has exactly the size of its content, so that an access one byte beyond it is caught.
"""

import argparse
import os
import random
import shutil
import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
BUILD = ROOT / "build" / "sanitized"
SANITIZERS = "-O1 -fsanitize=address,undefined -fno-sanitize-recover=all"


def restart_sanitized() -> None:
    """Builds a copy of the package with the sanitizers, and runs this script again with it."""
    if shutil.which("gcc") is None:
        sys.exit("fuzz: gcc is not on PATH. Install it (Debian, Ubuntu: gcc libc6-dev python3-dev).")

    build = [sys.executable, "setup.py", "-q", "build", f"--build-base={BUILD}", f"--build-lib={BUILD / 'lib'}"]
    subprocess.run(build, cwd=ROOT, env=os.environ | {"CC": "gcc", "CFLAGS": SANITIZERS}, check=True)

    environment = {
        "LD_PRELOAD": subprocess.check_output(["gcc", "-print-file-name=libasan.so"], text=True).strip(),
        "ASAN_OPTIONS": "detect_leaks=0",  # Python does not free everything at its exit.
        "PYTHONPATH": os.pathsep.join(map(str, (BUILD / "lib", ROOT / "tests" / "support"))),
    }
    os.execve(sys.executable, [sys.executable, *sys.argv, "--sanitized"], os.environ | environment)


def fuzz(first: int, seconds: float) -> None:
    """Runs consecutive seeds. A sanitizer ends the process at once, so the current seed is kept in a file."""
    from builders.kernel_input import compare_builds

    from totalorder._native import is_compiled
    from totalorder.kafka.decoding import kernel

    if not is_compiled(kernel) or not Path(kernel.__file__).is_relative_to(BUILD):
        sys.exit("fuzz: the decoder could not be compiled with the sanitizers (see above)")
    print(f"fuzz: after a failure, repeat it: make fuzz-native SECONDS=1 SEED=$(cat {BUILD / 'seed'})", flush=True)

    seed, records, deadline = first, 0, time.monotonic() + seconds
    with (BUILD / "seed").open("wb") as current:
        while time.monotonic() < deadline:
            os.pwrite(current.fileno(), b"%d" % seed, 0)
            records += compare_builds(random.Random(seed))
            seed += 1
    print(f"fuzz: {seed - first:,} inputs in {seconds:g} s, {records:,} records decoded; next seed {seed}")


def main() -> None:
    """Parses the command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--seconds", type=float, default=600.0)
    parser.add_argument("--sanitized", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if not given.sanitized:
        restart_sanitized()
    fuzz(given.seed, given.seconds)


if __name__ == "__main__":
    main()
