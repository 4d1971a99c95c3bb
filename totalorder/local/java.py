"""Finds a supported Java."""

import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from totalorder.errors import EnvironmentProblem

CURRENT = (25,)
OLDER = (17, 21)
"""For the Spark before 4.2 that managed platforms supply, which does not start on Java 25."""
QUICK_COMPILER = "-XX:TieredStopAtLevel=1 -XX:ReservedCodeCacheSize=240m"
SHORT_RUN = f"{QUICK_COMPILER} -XX:+UseSerialGC"
"""JVM options for short runs. Compiling less halves the CPU time of the first minutes. The code cache keeps its usual
size, because it would otherwise shrink to 48 MB, and Spark's first queries fill half of that.
"""
OPTIONS = ("JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")
"""Environment variables from which every JVM takes options."""
_PROBE_TIMEOUT_S = 30
_REMEDY = (
    "Install Java {0} (Debian, Ubuntu: apt-get install openjdk-{0}-jre-headless; Fedora: dnf install "
    "java-{0}-openjdk-headless; macOS: brew install openjdk@{0}) and point JAVA_HOME or PATH to it."
)


@dataclass(frozen=True, kw_only=True)
class JavaHome:
    """A Java installation: its folder, as for JAVA_HOME, and its major version."""

    path: Path
    version: int

    @property
    def executable(self) -> Path:
        """The `java` program."""
        return self.path / "bin" / "java"


def find_java(versions: tuple[int, ...] = CURRENT) -> JavaHome:
    """Returns the first Java of one of these versions in JAVA_HOME, PATH or the system's usual locations.

    Raises EnvironmentProblem, which lists what was found instead.
    """
    refused = []
    for source, executable in _candidates(versions):
        found = _probe(executable)
        if found is not None and found.version in versions:
            return found
        refused.append(f"{source} has {f'Java {found.version}' if found else 'no Java that runs'} ({executable})")
    seen = "; ".join(refused) or "neither JAVA_HOME nor PATH leads to one"
    wanted = " or ".join(map(str, versions))
    raise EnvironmentProblem(f"No Java {wanted} found: {seen}", remedy=_REMEDY.format(max(versions)) + _given_options())


def _given_options() -> str:
    """Returns a remedy that lists JVM options set in the environment. An invalid one stops every JVM from starting."""
    given = " ".join(f"{name}={os.environ[name]}" for name in OPTIONS if os.environ.get(name))
    return f" Or unset these options, which apply to every JVM: {given}" if given else ""


def _candidates(versions: tuple[int, ...]) -> Iterator[tuple[str, Path]]:
    if home := os.environ.get("JAVA_HOME"):
        yield "JAVA_HOME", Path(home) / "bin" / "java"
    if on_path := shutil.which("java"):
        yield "PATH", Path(on_path)
    for version in versions:
        for folder, pattern in _usual_places(version):
            for executable in sorted(Path(folder).glob(pattern)):
                yield folder, executable


def _usual_places(version: int) -> Iterator[tuple[str, str]]:
    yield "/usr/lib/jvm", f"*{version}*/bin/java"
    yield "/Library/Java/JavaVirtualMachines", f"*{version}*/Contents/Home/bin/java"
    yield "/opt/homebrew/opt", f"openjdk@{version}/bin/java"


def _probe(executable: Path) -> JavaHome | None:
    """Runs the program to get its home and version, because PATH may hold a shim that starts a Java elsewhere."""
    try:
        answer = subprocess.run(
            [executable, "-XshowSettings:properties", "-version"],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_PROBE_TIMEOUT_S,
        )
    except OSError, subprocess.TimeoutExpired:
        return None
    output = answer.stderr + answer.stdout
    home = re.search(r"^\s*java\.home = (.+?)\s*$", output, re.MULTILINE)
    version = re.search(r"^\s*java\.specification\.version = (?:1\.)?(\d+)", output, re.MULTILINE)
    if answer.returncode != 0 or home is None or version is None:
        return None
    return JavaHome(path=Path(home[1]), version=int(version[1]))
