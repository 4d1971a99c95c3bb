"""Adapts Spark to the user and machine that it runs on, such as a container with an arbitrary uid and no home."""

import contextlib
import os
import pwd
import shutil
import sys
from collections.abc import Iterator
from pathlib import Path
from zipimport import zipimporter

from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.local.jars import is_writable, private_cache, temporary_dir

UNIX_SOCKETS = "spark.python.unix.domain.socket.enabled"
SOCKET_DIR = "spark.python.unix.domain.socket.dir"
MAX_SOCKET_DIR_BYTES = 60
"""Spark appends 43 bytes to the directory, and a socket's path is limited to 103 bytes on macOS and 107 on Linux."""
_SHORT_DIRS = ("/tmp", "/dev/shm")  # noqa: S108 (the sockets have random names)
_LAUNCHER_PROGRAMS = ("bash", "dirname")


def check(*, own_tmpdir: bool) -> None:
    """Raises EnvironmentProblem if Spark's JVM cannot run here. `own_tmpdir` means that the user chose its tmpdir."""
    try:
        os.getcwd()
    except OSError:
        raise EnvironmentProblem(
            "The working directory no longer exists, and Java cannot start without one",
            remedy="Change to another directory",
        ) from None
    if missing := [name for name in _LAUNCHER_PROGRAMS if shutil.which(name) is None]:
        raise EnvironmentProblem(
            f"Spark's start-up script needs {' and '.join(missing)}, which PATH does not have: "
            f"PATH={os.environ.get('PATH', '')}",
            remedy="Add /usr/bin and /bin to PATH, or install bash and coreutils",
        )
    directory = temporary_dir()
    if not own_tmpdir and os.statvfs(directory).f_flag & getattr(os, "ST_NOEXEC", 0):
        raise EnvironmentProblem(
            f"The temporary directory is mounted with noexec: {directory}. Spark loads RocksDB and zstd from there",
            remedy="Set TMPDIR to a directory on a file system that allows execution",
        )


def nameless_user() -> str | None:
    """Returns a name for this process's user if the system has none for it, and otherwise None."""
    try:
        pwd.getpwuid(os.getuid())
    except KeyError:
        return os.environ.get("HADOOP_USER_NAME") or os.environ.get("SPARK_USER") or f"uid{os.getuid()}"
    return None


def java_options(tmpdir: Path | None = None) -> list[str]:
    """Returns the JVM's options for this machine. Java ignores TMPDIR and HOME, and reads the user from /etc/passwd."""
    options = [f"-Djava.io.tmpdir={tmpdir or temporary_dir()}"]
    if user := nameless_user():
        home = os.environ.get("HOME", "")
        is_usable = os.path.isabs(home) and is_writable(Path(home))
        options += [f"-Duser.name={user}", f"-Duser.home={home if is_usable else private_cache()}"]
    return options


def variables() -> dict[str, str]:
    """Returns the environment variables that Spark's JVM and Python workers need in addition to this process's."""
    added = {}
    if user := nameless_user():
        added["SPARK_USER"] = user
    if os.environ.get("LC_ALL") in ("C", "POSIX"):  # Java could not open a file whose name is not ASCII.
        added["LC_ALL"] = "C.UTF-8"
    return added


def keep_kernels() -> None:
    """Gives numba a writable cache if it has none, so that each Python process need not compile the kernels again."""
    usual = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    if not is_writable(Path(__file__).parent) and not (usual.is_absolute() and is_writable(usual)):
        with contextlib.suppress(EnvironmentProblem, OSError):  # The kernels also work without a cache.
            os.environ.setdefault("NUMBA_CACHE_DIR", str(private_cache() / "numba"))


def forget_zip_importers() -> None:
    """Removes a worker's cached importers of zip files. Python recreates one cheaply if it needs it.

    Before 4.2, pyspark invalidates the import caches for each task. Each subpackage of pyspark.zip has an importer, and
    each of them would read the archive's whole directory again, which together takes up to a second.
    """
    for path, importer in list(sys.path_importer_cache.items()):
        if isinstance(importer, zipimporter):
            del sys.path_importer_cache[path]


@contextlib.contextmanager
def exported(added: dict[str, str]) -> Iterator[None]:
    """Sets environment variables for the duration of the block. pyspark passes `os.environ` to its JVM."""
    former = {name: os.environ[name] for name in added if name in os.environ}
    os.environ.update(added)
    try:
        yield
    finally:
        for name in added:
            del os.environ[name]
        os.environ.update(former)


def socket_conf(*, local: bool) -> dict[str, str]:
    """Returns the settings for the sockets between the JVM and its Python workers.

    Over TCP, the rows of a small batch wait 40 ms for the worker's delayed ACK (ADR 9), so Unix sockets are preferred.
    Spark would create them in the JVM's tmpdir, whose path is too long under YARN. The executors' directories are
    unknown here, so a cluster uses /tmp.
    """
    candidates = (temporary_dir(), *_SHORT_DIRS) if local else _SHORT_DIRS[:1]
    for directory in candidates:
        if _is_short(directory) and os.path.isdir(directory) and is_writable(Path(directory)):
            return {UNIX_SOCKETS: "true", SOCKET_DIR: directory}
    return {UNIX_SOCKETS: "false"}


def check_socket_dir(directory: str | None) -> None:
    """Raises SettingsError if the directory that the user chose for Spark's sockets has too long a path."""
    if directory is not None and not _is_short(directory):
        raise SettingsError(
            f"Invalid {SOCKET_DIR}: {directory} has more than {MAX_SOCKET_DIR_BYTES} bytes, which is too long for a "
            "Unix socket",
            remedy=f"Choose a shorter path, or remove the setting and set {UNIX_SOCKETS}=false",
        )


def _is_short(directory: str) -> bool:
    return len(os.fsencode(directory)) <= MAX_SOCKET_DIR_BYTES
