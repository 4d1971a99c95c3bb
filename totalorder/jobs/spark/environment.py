"""Controls which Spark, Python and Java a session uses, even if the environment points to other installations.

Spark's start-up scripts obey a dozen environment variables, which are often left over from another installation. A
local master needs none of them, so they are removed, with a warning. On a cluster they are the operator's choice, so
they are only validated. An invalid variable is reported by name before the job creates anything.
"""

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterable
from importlib.machinery import PathFinder
from importlib.util import find_spec
from pathlib import Path

from totalorder.errors import EnvironmentProblem
from totalorder.local.jars import pyspark_version, spark_home
from totalorder.local.java import OPTIONS
from totalorder.local.spark_versions import NEWEST, OLDEST, connect_refused, spark_version

LEFT_OUT = (
    *("SPARK_HOME", "SPARK_CONF_DIR", "SPARK_LOCAL_IP", "SPARK_LOCAL_HOSTNAME", "SPARK_PUBLIC_DNS", "SPARK_REMOTE"),
    *("SPARK_API_MODE", "SPARK_CONNECT_MODE_ENABLED", "SPARK_DIST_CLASSPATH", "SPARK_PREPEND_CLASSES"),
    *("SPARK_LAUNCHER_OPTS", "SPARK_SUBMIT_OPTS", "SPARK_TESTING", "PYSPARK_SUBMIT_ARGS", "PYSPARK_PYTHON"),
    *("PYSPARK_DRIVER_PYTHON", "PYSPARK_DRIVER_PYTHON_OPTS", "PYSPARK_PIN_THREAD"),
    *OPTIONS,
)
"""The variables that a local session removes from the environment of this process, and therefore of its JVM."""
_INSTALL = "pip install 'pyspark>=4.0.1,<4.4'"
_PROBE_S = 60.0
_PROBE = "import sys; print(*sys.version_info[:2], sep='.')"


def check_pyspark() -> None:
    """Raises EnvironmentProblem unless the installed pyspark is supported. It imports nothing."""
    spec, version = find_spec("pyspark"), pyspark_version()
    if spec is None or version is None:
        return
    if OLDEST <= spark_version()[:2] <= NEWEST:
        if PathFinder.find_spec("pyspark.core", spec.submodule_search_locations) is None:
            raise connect_refused(f"{Path(spec.origin or '').parent} is only its client")
        return
    home = str(Path(spec.origin or "").parent)
    leads = [path for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path and home.startswith(path)]
    remedy = f"PYTHONPATH selects that version: remove {leads[0]} from it" if leads else _INSTALL
    if "PYSPARK_GATEWAY_PORT" in os.environ:
        remedy = "Use the spark-submit of such a version"
    raise EnvironmentProblem(
        f"Unsupported pyspark: {home} is {version}, and totalorder needs Spark 4.0 to 4.3", remedy=remedy
    )


def prepare(*, local: bool) -> None:
    """Prepares the environment for a session whose JVM this process starts. Call it before creating anything.

    `local` means that this JVM runs all of Spark. Raises EnvironmentProblem with the name of an invalid variable.
    """
    if local:
        leave_out(LEFT_OUT)
    else:
        _check_cluster()
    os.environ.setdefault("SPARK_HOME", str(spark_home()))
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)


def leave_out(names: Iterable[str]) -> None:
    """Removes the variables that differ from this installation's values, and logs their names.

    The others stay, because a thread that lists the environment fails if a variable disappears meanwhile.
    """
    home = str(spark_home())
    own = {"SPARK_HOME": home, "PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    differing = [name for name in names if os.environ.get(name) not in (None, own.get(name))]
    foreign = sorted(name for name in differing if os.environ.pop(name, None))
    if foreign:
        import structlog  # It loads slowly, and every query of the tables imports this module.

        structlog.get_logger().warning("ignoring environment variables", variables=", ".join(foreign), spark=home)


def _check_cluster() -> None:
    for name, fault in _FAULTS.items():
        value = os.environ.get(name)
        reason = fault(value) if value else None
        if reason:
            raise EnvironmentProblem(
                f"Invalid environment variable {name}={value}: {reason}", remedy=f"Correct {name}, or unset it"
            )


def in_effect() -> str:
    """Lists the variables that could explain a failed Spark start, for an error message. The result may be empty."""
    own = {str(spark_home()), sys.executable}
    given = [f"{name}={os.environ[name]}" for name in LEFT_OUT if os.environ.get(name) and os.environ[name] not in own]
    return ", ".join(given)


def _fault_of_home(value: str) -> str | None:
    if not (Path(value) / "bin" / "spark-submit").is_file():
        return "there is no bin/spark-submit"
    jars = [path.stem for path in (Path(value) / "jars").glob("spark-core_*.jar")]
    own = pyspark_version()
    if jars and not any(jar.endswith(f"-{own}") for jar in jars):
        return f"it has Spark {jars[0].rpartition('-')[2]}, but pyspark is {own}"
    return None


def _fault_of_conf(value: str) -> str | None:
    return None if Path(value).is_dir() else "there is no such directory"


def _fault_of_arguments(value: str) -> str | None:
    try:
        words = shlex.split(value)
    except ValueError as error:
        return str(error)
    return None if words[-1:] == ["pyspark-shell"] else "it does not end with pyspark-shell"


def _fault_of_python(value: str) -> str | None:
    program = shutil.which(value)
    if program is None:
        return "there is no such program, and the driver starts Python workers too"
    try:
        version = subprocess.run(
            [program, "-c", _PROBE], capture_output=True, text=True, timeout=_PROBE_S
        ).stdout.strip()
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"it does not run: {error}"
    own = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return None if version == own else f"it is Python {version or 'of an unknown version'}, but the driver uses {own}"


_FAULTS: dict[str, Callable[[str], str | None]] = {
    "SPARK_HOME": _fault_of_home,
    "SPARK_CONF_DIR": _fault_of_conf,
    "PYSPARK_SUBMIT_ARGS": _fault_of_arguments,
    "PYSPARK_PYTHON": _fault_of_python,
}
