"""Downloads and verifies the jars that pyspark does not ship: Spark's Kafka source, Delta and a Kafka broker.

The lock file `data/jars.toml`, written by `scripts/lock_jars.py`, lists every jar with its size and SHA-256. Ivy, which
is part of pyspark, downloads missing jars into a cache directory. A jar that differs from the lock is never used.
"""

import fcntl
import hashlib
import json
import os
import re
import shutil
import stat
import subprocess
import sys
import tempfile
import threading
import tomllib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Self
from xml.sax.saxutils import quoteattr

from totalorder.common.extras import missing_extra
from totalorder.common.user_input import expand_home, user_path
from totalorder.errors import EnvironmentProblem
from totalorder.local.java import CURRENT, OLDER, JavaHome, find_java

_SPARK_SETS = ("spark", "spark-4.0", "spark-4.1", "spark-4.3")
JAR_SETS = (*_SPARK_SETS, "broker", "fastfs", "connect", "debezium-3.4", "debezium-3.7")
"""The sets in the lock file. "spark" has the Kafka connector and Delta for Spark 4.2. Only the demo, benchmark and
tests of change data capture use Kafka Connect and Debezium."""
NEEDED = ("spark", "broker", "fastfs")

_LOCK_FILE = Path(__file__).parents[1] / "data" / "jars.toml"
_ATTEMPTS = 3
_SILENCE_LIMIT_S = 180
_TAIL_LINES = 12
_ARRIVED = re.compile(r"\[SUCCESSFUL \] ([^#\s]+)#([^;\s]+);")
_NETWORK_REMEDY = (
    "The first run needs access to the public Maven repository, or to a mirror configured in the Ivy settings file "
    "that TOTALORDER_IVY_SETTINGS names. Completed downloads are kept, so run the same command again."
)

LineSink = Callable[[str], None]


@dataclass(frozen=True, kw_only=True)
class Jar:
    """One entry of the lock file: Maven coordinates, the size in bytes and the SHA-256 in hex."""

    organisation: str
    name: str
    version: str
    size: int
    sha256: str

    @property
    def file_name(self) -> str:
        return f"{self.name}-{self.version}.jar"


def jar_paths(jar_set: str, prefixes: tuple[str, ...] = ("",)) -> list[Path]:
    """Returns the verified files of `jar_set`, one of JAR_SETS, downloading any that are missing.

    "spark" stands for the set that matches the installed pyspark, and `prefixes` selects files by name. Prints progress
    to stderr. Raises EnvironmentProblem if a jar cannot be downloaded or differs from the lock.
    """
    jar_set = _for_installed_spark(jar_set)
    jars = [jar for jar in locked_jars(jar_set) if jar.file_name.startswith(prefixes)]
    folder = cache_dir() / "jars" / jar_set
    paths = [folder / jar.file_name for jar in jars]
    if _known_good(folder, jars):
        return paths
    if not is_writable(folder) or not is_writable(folder.parent):
        _check_read_only(jar_set, folder, jars)
        return paths
    with _exclusive(cache_dir() / "jars"):
        if not _known_good(folder, jars):  # Another process may have fetched them while we waited.
            missing = [jar for jar in jars if not (folder / jar.file_name).exists()]
            if missing:
                _fetch(jar_set, missing, folder)
            _verify(folder, jars)
    return paths


def locked_jars(jar_set: str) -> tuple[Jar, ...]:
    """Returns the lock file's entries for one set."""
    return _read_lock(_LOCK_FILE)[jar_set]


@cache
def _read_lock(path: Path) -> dict[str, tuple[Jar, ...]]:
    tables = tomllib.loads(path.read_text(encoding="utf-8"))
    return {jar_set: tuple(Jar(**row) for row in tables[jar_set]) for jar_set in JAR_SETS}


def cache_dir() -> Path:
    """Returns the download directory: TOTALORDER_CACHE, a checkout's `.cache`, or the user's cache directory."""
    if chosen := os.environ.get("TOTALORDER_CACHE"):
        return user_path(chosen).absolute()
    root = Path(__file__).resolve().parents[2]
    if (root / "pyproject.toml").is_file() and (root / "sequencer").is_dir():
        return root / ".cache"
    return user_cache() / "totalorder"


def user_cache() -> Path:
    """Returns the user's cache directory, or a private temporary directory for a user without a usable home.

    Raises EnvironmentProblem if another user could write to that temporary directory, because it holds code.
    """
    usual = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    if usual.is_absolute() and (is_writable(usual) or os.access(usual / "totalorder", os.R_OK | os.X_OK)):
        return usual
    return private_cache()


def private_cache() -> Path:
    """Returns a temporary directory that only this user can write to. Raises EnvironmentProblem if it is taken."""
    private = Path(temporary_dir()) / f"totalorder-cache-{os.getuid()}"
    private.mkdir(mode=0o700, exist_ok=True)
    found = private.lstat()
    if not stat.S_ISDIR(found.st_mode) or found.st_uid != os.getuid() or found.st_mode & 0o022:
        raise EnvironmentProblem(
            f"No private cache directory: there is no writable home directory, and other users can change {private}",
            remedy="Remove that directory, or set XDG_CACHE_HOME to a directory of your own",
        )
    return private


def temporary_dir() -> str:
    """Returns the directory for temporary files. Raises EnvironmentProblem if none is writable."""
    try:
        return tempfile.gettempdir()
    except FileNotFoundError as error:
        raise EnvironmentProblem(
            f"No writable temporary directory: {error.strerror}", remedy="Set TMPDIR to a writable directory"
        ) from None


def is_writable(directory: Path) -> bool:
    """Returns whether this process can write to a directory, or can create it."""
    nearest = next(path for path in (directory, *directory.absolute().parents) if os.path.exists(path))
    return os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)


# --- the installed Spark ----------------------------------------------------------------------------------------------


def pyspark_version() -> str | None:
    """Returns pyspark's version without importing it, or None if it is unknown. pyspark may be inside a zip file."""
    spec = find_spec("pyspark")
    if spec is None or spec.origin is None:
        return None
    loader: Any = spec.loader
    try:
        text = loader.get_data(str(Path(spec.origin).with_name("version.py"))).decode()
    except OSError, AttributeError:
        return None
    found = re.search(r"""__version__[^=]*=\s*["'](.+?)["']""", text)
    return found[1] if found else None


def spark_home() -> Path:
    """Returns the Spark home of this Python's pyspark. Raises EnvironmentProblem if there is none."""
    spec = find_spec("pyspark")
    module = Path(spec.origin).parent if spec is not None and spec.origin is not None else Path()
    # pyspark can be a pip package, a distribution's python/ directory, or the zip that spark-submit uses in either.
    for home in (module, *list(module.parents)[1:4]):
        if (home / "bin" / "spark-submit").is_file() and (home / "jars").is_dir():
            return home
    raise EnvironmentProblem(
        f"Spark not found: the pyspark in {module} does not include it", remedy="pip install --force-reinstall pyspark"
    )


def spark_java() -> JavaHome:
    """Returns a Java on which this Python's pyspark runs. Raises EnvironmentProblem if there is none."""
    return find_java(OLDER if (pyspark_version() or "").startswith(("4.0.", "4.1.")) else CURRENT)


def _for_installed_spark(jar_set: str) -> str:
    release = ".".join((pyspark_version() or "").split(".")[:2])
    return f"{jar_set}-{release}" if f"{jar_set}-{release}" in JAR_SETS else jar_set


# --- checking ---------------------------------------------------------------------------------------------------------


def _known_good(folder: Path, jars: Sequence[Jar]) -> bool:
    """Returns whether all sizes and mtimes are unchanged since verification, to avoid hashing 50 MB at each start."""
    try:
        checked = json.loads((folder / "checked.json").read_text(encoding="utf-8"))
        return all(checked.get(jar.file_name) == [jar.sha256, *_stat(folder / jar.file_name)] for jar in jars)
    except OSError, ValueError, AttributeError:
        return False


def _stat(path: Path) -> list[int]:
    found = path.stat()
    return [found.st_size, found.st_mtime_ns]


def _check_read_only(jar_set: str, folder: Path, jars: Sequence[Jar]) -> None:
    """Hashes every file of a cache that this user cannot write to, such as one in a container image."""
    for jar in jars:
        if not os.access(folder / jar.file_name, os.R_OK):
            raise EnvironmentProblem(
                f"Cannot download jars: {folder} has no readable {jar.file_name}, and this user cannot write to it",
                remedy=f"Set TOTALORDER_CACHE to a writable directory, or run `python -m totalorder.jars {jar_set}` "
                "as the owner of the cache",
            )
        check_file(folder / jar.file_name, jar)


def _verify(folder: Path, jars: Sequence[Jar]) -> None:
    """Hashes every file and records the result. Raises EnvironmentProblem if one differs from the lock."""
    for jar in jars:
        check_file(folder / jar.file_name, jar)
    checked = {jar.file_name: [jar.sha256, *_stat(folder / jar.file_name)] for jar in jars}
    _write_atomically(folder / "checked.json", json.dumps(checked, indent=1))


def check_file(path: Path, jar: Jar) -> None:
    """Raises EnvironmentProblem unless the file's SHA-256 matches the lock."""
    actual = sha256_of(path)
    if actual != jar.sha256:
        raise EnvironmentProblem(
            f"Checksum mismatch: {path} differs from the lock file (SHA-256 {actual}, expected {jar.sha256})",
            remedy="Delete it and try again. If the new download differs too, do not use it.",
        )


def sha256_of(path: Path) -> str:
    """Returns the SHA-256 of a file, in hex."""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def _write_atomically(path: Path, text: str) -> None:
    handle, name = tempfile.mkstemp(dir=path.parent)
    with os.fdopen(handle, "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(name, 0o644)  # Other users may share the cache.
    Path(name).replace(path)


@contextmanager
def _exclusive(folder: Path) -> Iterator[None]:
    """Locks the directory against other processes. The operating system releases the lock if its holder dies."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(f"Waiting for another process that is fetching jars into {folder}", file=sys.stderr)
            fcntl.flock(file, fcntl.LOCK_EX)
        yield


# --- fetching ---------------------------------------------------------------------------------------------------------


def _fetch(jar_set: str, jars: Sequence[Jar], folder: Path) -> None:
    """Downloads into a temporary directory and verifies before moving into place, so a partial jar is never used."""
    _ivy_jar()  # Report a missing Ivy before doing anything else.
    folder.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=folder.parent, prefix="fetch-") as aside_name:
        aside = Path(aside_name)
        coordinates = [(jar.organisation, jar.name, jar.version) for jar in jars]
        home = cache_dir() / "ivy"
        with _DownloadProgress(jar_set, jars) as progress:
            run_ivy(coordinates, aside, home=home, on_line=progress.line)
        for jar in jars:
            fetched = aside / jar.file_name
            if not fetched.is_file():
                raise EnvironmentProblem(f"Ivy did not fetch {jar.file_name}", remedy=_NETWORK_REMEDY)
            check_file(fetched, jar)
            fetched.replace(folder / jar.file_name)
        shutil.rmtree(home, ignore_errors=True)


def run_ivy(
    coordinates: Iterable[tuple[str, str, str]],
    into: Path,
    *,
    home: Path,
    transitive: bool = False,
    pattern: str = "[artifact]-[revision].[ext]",
    on_line: LineSink = lambda _line: None,
) -> None:
    """Downloads (organisation, name, version) triples from the public Maven repository into `into`, using Ivy.

    Dependencies are included only with `transitive`. After three failed attempts, raises EnvironmentProblem with the
    end of Ivy's output. `home` is Ivy's cache, which keeps whatever a failed attempt downloaded.
    """
    java = find_java(OLDER + CURRENT)  # A managed platform brings its own.
    ivy = _ivy_jar()
    home.mkdir(parents=True, exist_ok=True)
    (home / "settings.xml").write_text(_settings_xml(home / "cache", transitive=transitive), encoding="utf-8")
    (home / "ivy.xml").write_text(_ivy_xml(coordinates, transitive=transitive), encoding="utf-8")
    settings = expand_home(os.environ.get("TOTALORDER_IVY_SETTINGS", "")) or home / "settings.xml"
    command = [
        *(java.executable, f"-Divy.home={home}", f"-Divy.default.ivy.user.dir={home}", "-jar", ivy),
        *("-settings", settings, "-ivy", home / "ivy.xml", "-retrieve", into / pattern, "-types", "jar", "bundle"),
    ]
    for _ in range(_ATTEMPTS):
        code, tail = _run_watched([str(word) for word in command], on_line)
        if code == 0:
            return
    raise EnvironmentProblem(
        "Ivy could not fetch the jars; the end of its output:\n" + "\n".join(tail), remedy=_NETWORK_REMEDY
    )


def _ivy_jar() -> Path:
    spec = find_spec("pyspark")
    if spec is None or spec.origin is None:
        raise missing_extra("spark", "Downloading jars")
    found = sorted((spark_home() / "jars").glob("ivy-*.jar"))
    if not found:
        raise EnvironmentProblem(f"No ivy-*.jar beside {spec.origin}", remedy="pip install --force-reinstall pyspark.")
    return found[-1]


def _settings_xml(cache: Path, *, transitive: bool) -> str:
    # Without `transitive`, no POM is read, because the lock already lists every jar.
    return f"""<ivysettings>
  <settings defaultResolver="public"/>
  <caches defaultCacheDir={quoteattr(str(cache))}/>
  <resolvers><ibiblio name="public" m2compatible="true" usepoms="{str(transitive).lower()}"/></resolvers>
</ivysettings>
"""


def _ivy_xml(coordinates: Iterable[tuple[str, str, str]], *, transitive: bool) -> str:
    conf = "*->default" if transitive else "*->*"
    rows = "\n".join(
        f'    <dependency org="{organisation}" name="{name}" rev="{version}" conf="{conf}" '
        f'transitive="{str(transitive).lower()}"/>'
        for organisation, name, version in coordinates
    )
    return f"""<ivy-module version="2.0">
  <info organisation="totalorder" module="jars"/>
  <dependencies>
{rows}
  </dependencies>
</ivy-module>
"""


def _run_watched(command: list[str], on_line: LineSink) -> tuple[int, list[str]]:
    """Runs `command`, passes each output line to `on_line`, and kills it if it prints nothing for too long.

    Returns its exit code and its last lines.
    """
    tail: deque[str] = deque(maxlen=_TAIL_LINES)
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as process:
        assert process.stdout is not None
        watchdog = threading.Timer(_SILENCE_LIMIT_S, process.kill)
        watchdog.start()
        try:
            for line in process.stdout:
                watchdog.cancel()
                watchdog = threading.Timer(_SILENCE_LIMIT_S, process.kill)
                watchdog.start()
                tail.append(line.rstrip())
                on_line(line)
        except BaseException:
            process.kill()
            raise
        finally:
            watchdog.cancel()
    return process.returncode, list(tail)


class _DownloadProgress:
    """Shows download progress on one line: a count on a terminal, or otherwise a dot for each jar."""

    def __init__(self, jar_set: str, jars: Sequence[Jar]) -> None:
        self._title = f"Fetching {len(jars)} jars ({jar_set}, {sum(jar.size for jar in jars) / 1e6:.0f} MB) "
        self._pending = {(jar.organisation, jar.name) for jar in jars}
        self._total = len(jars)

    def __enter__(self) -> Self:
        print(self._title, end="", file=sys.stderr, flush=True)
        return self

    def __exit__(self, *_: object) -> None:
        print(file=sys.stderr, flush=True)

    def line(self, line: str) -> None:
        """Parses an Ivy line: `[SUCCESSFUL ] org.apache.kafka#kafka_2.13;4.1.1!kafka_2.13.jar (599ms)`."""
        match = _ARRIVED.search(line)
        if match and (match[1], match[2]) in self._pending:
            self._pending.remove((match[1], match[2]))
            count = f"\r{self._title}{self._total - len(self._pending)}/{self._total}"
            print(count if sys.stderr.isatty() else ".", end="", file=sys.stderr, flush=True)
