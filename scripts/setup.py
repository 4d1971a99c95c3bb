"""Installs what the make targets need: `.venv` from constraints.txt, a C compiler, Java and the jars.

`make` runs this script, which uses only the standard library. It needs the Python in .python-version, and network
access the first time. A stamp file in .venv lets later runs finish at once if nothing has changed.
"""

import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import NoReturn

ROOT = Path(__file__).resolve().parent.parent
VENV = ROOT / ".venv"
VENV_PYTHON = VENV / "bin" / "python"
STAMP = VENV / "set-up.stamp"
CONSTRAINTS = ROOT / "constraints.txt"
INPUTS = (ROOT / "pyproject.toml", CONSTRAINTS)
SPARK_PACKAGES = ("pyspark", "py4j")
PYTHON = (ROOT / ".python-version").read_text().strip()
JAVA_PACKAGES = ("openjdk-25-jre-headless", "temurin-25-jre")
PROGRAMS = ROOT / ".cache" / "programs"
CHECKERS = ("kubernetes-helm=4.2.0", "prometheus=2.34.0")
NPM_PACKAGES = ROOT / "scripts" / "npm-packages.txt"
NPM_ARCHIVES = ROOT / ".cache" / "npm"


def main() -> None:
    use_a_python_that_fits()
    sys.path.insert(0, str(ROOT))  # Makes totalorder/ importable before it is installed.
    install_packages(only_demo="--demo" in sys.argv, with_java="--no-java" not in sys.argv)
    compile_modules()
    if "--no-java" in sys.argv:
        return
    ensure_java()
    fetch_jars()
    if "--browser" in sys.argv:
        ensure_relay_test_programs()
        fetch_npm_packages()
        ensure_deployment_checkers()
        if shutil.which("kcat") is None and not apt_install(("kcat",)):
            fail("the tests of ordered topics need kcat on PATH; install the package kcat")
    if "--cdc" in sys.argv:
        ensure_postgresql()
        if "--demo" not in sys.argv:
            ensure_pgbouncer()
            ensure_mariadb()
            ensure_wrk()
        fetch_jars("connect", "debezium-3.7")


def report(text: str) -> None:
    print(f"set-up: {text}", file=sys.stderr, flush=True)


def fail(text: str) -> NoReturn:
    sys.exit(f"set-up: {text}")


# --- Python -----------------------------------------------------------------------------------------------------------


def use_a_python_that_fits() -> None:
    """Restarts the script with the Python that the pinned packages are built for, if this is another one."""
    if platform.python_version().startswith(f"{PYTHON}."):
        return
    if found := shutil.which(f"python{PYTHON}"):
        os.execv(found, [found, *sys.argv])
    fail(
        f"a checkout needs Python {PYTHON}, but this is {platform.python_version()}. Install it, "
        f"or select one that is not on PATH: make PYTHON=/path/to/python{PYTHON}"
    )


def install_packages(*, only_demo: bool = False, with_java: bool = False) -> None:
    """Updates .venv to match pyproject.toml and constraints.txt.

    pip uses one core, so three of them install separate sets of packages at the same time.
    """
    complete = fingerprint()
    wanted = f"{complete} demo" if only_demo else complete
    if VENV_PYTHON.exists() and STAMP.exists() and STAMP.read_text() in (wanted, complete):
        return
    if not runs(VENV_PYTHON):
        make_venv()
    STAMP.unlink(missing_ok=True)
    report("installing Python packages (about 500 MB the first time)")

    with ThreadPoolExecutor(max_workers=3) as pool:
        programs = pool.submit(ensure_programs, with_java)
        pip("setuptools", "Cython")
        if programs.done():
            programs.result()  # If Java cannot be installed, say so before the large downloads.
        spark = pool.submit(install_spark, programs if with_java else None)
        libraries = pool.submit(install_libraries, only_demo)
        programs.result()
        pip("--no-deps", "-e", str(ROOT))
        libraries.result()
        compile_kernel()
        spark.result()

    if not only_demo:  # The demo imports few of the modules, and Python caches those itself.
        compile_bytecode("packages")
    STAMP.write_text(wanted)


def ensure_programs(with_java: bool) -> None:
    """Installs the system's packages one after the other, because apt allows only one installation at a time."""
    if with_java:
        ensure_java()
    ensure_compiler()


def install_spark(java: "Future[None] | None") -> None:
    """Installs pyspark and, once `java` has installed Java, the jars."""
    pip("--no-deps", *SPARK_PACKAGES)
    report("installed Spark")
    compile_bytecode("spark")
    if java is not None:
        java.result()
        fetch_jars()


def install_libraries(only_demo: bool) -> None:
    """Installs all other dependencies. The complete list is pinned, so it needs no resolution."""
    if only_demo:
        words = requirements_of("demo")
    else:
        words = ["--no-deps", *(line for line in CONSTRAINTS.read_text().splitlines() if not line.startswith("#"))]
    pip(*(word for word in words if re.split("[<=>]", word)[0] not in SPARK_PACKAGES))
    report("installed the libraries")


def requirements_of(extra: str) -> "list[str]":
    """Returns the project's direct requirements with an extra, which may include other extras."""
    import tomllib  # Older Pythons lack it, and they must get as far as use_a_python_that_fits.

    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found = set(project["dependencies"])
    for requirement in project["optional-dependencies"][extra]:
        if included := re.fullmatch(r"totalorder\[(.+)\]", requirement):
            found.update(*map(requirements_of, included[1].split(",")))
        else:
            found.add(requirement)
    return sorted(found)


def compile_bytecode(part: str) -> None:
    subprocess.run([str(VENV_PYTHON), str(ROOT / "scripts" / "bytecode.py"), part], check=True)


def compile_kernel() -> None:
    """Fills numba's cache."""
    report("compiling the stamping kernel")
    program = "from totalorder.sequencer import kernel; kernel.warm()"
    if subprocess.run([str(VENV_PYTHON), "-c", program], check=False).returncode != 0:
        fail("the stamping kernel could not be compiled (see above)")


def fingerprint() -> str:
    """Hashes the inputs of the installation, including the repository's path, to which the editable install points."""
    digest = hashlib.sha256(f"{sys.version_info[:3]} {ROOT}".encode())
    for path in INPUTS:
        digest.update(path.read_bytes())
    return digest.hexdigest()


def runs(python: Path) -> bool:
    """Returns whether this Python runs, fits and has pip. This detects an incomplete, moved or outdated .venv."""
    command = [str(python), "-c", f"import pip, sys; sys.exit(not sys.version.startswith('{PYTHON}.'))"]
    return python.exists() and subprocess.run(command, capture_output=True, check=False).returncode == 0


def make_venv() -> None:
    report(f"creating {VENV} with Python {platform.python_version()}")
    if VENV.exists():
        shutil.rmtree(VENV)
    if not has_ensurepip():
        name = f"python{PYTHON}-venv"
        if not apt_install((name, "python3-venv")):
            fail(f"this Python cannot create virtual environments; install its venv module (Debian, Ubuntu: {name})")
    subprocess.run([sys.executable, "-m", "venv", str(VENV)], check=True)


def has_ensurepip() -> bool:
    """Returns whether ensurepip is available. Debian ships it in a separate package."""
    return subprocess.run([sys.executable, "-c", "import ensurepip"], capture_output=True, check=False).returncode == 0


def pip(*words: str) -> None:
    """Installs pinned packages."""
    command = [
        *(str(VENV_PYTHON), "-m", "pip", "install", "-q", "--disable-pip-version-check", "-c", str(CONSTRAINTS)),
        "--no-build-isolation",  # It would use the latest, unpinned build tools.
        "--no-compile",  # It would use one core.
        "--no-warn-conflicts",  # Another pip may still be installing what this one would miss.
    ]
    if subprocess.run([*command, *words], check=False).returncode != 0:
        fail("pip failed (see above). The first run needs network access. Run the same command again to resume.")


# --- compiled modules -------------------------------------------------------------------------------------------------


def ensure_compiler() -> None:
    """Installs a C compiler and Python's headers if they are missing, and if that is possible without a prompt."""
    if not compiles("stdlib.h"):
        apt_install(("gcc libc6-dev",))
    if not compiles("Python.h"):
        apt_install((f"python{PYTHON}-dev",))


def compiles(header: str) -> bool:
    """Returns whether the compiler that the Python of .venv uses exists, and finds this header."""
    query = "import sysconfig as s; print(s.get_config_var('CC')); print(s.get_path('include'))"
    compiler, include = subprocess.check_output([str(VENV_PYTHON), "-c", query], text=True).splitlines()
    command = [*shlex.split(os.environ.get("CC") or compiler), "-E", f"-I{include}", "-"]
    if shutil.which(command[0]) is None:
        return False
    source = f"#include <{header}>\n".encode()
    return subprocess.run(command, input=source, capture_output=True, check=False).returncode == 0


def uncompiled_modules() -> "list[str]":
    """Returns the modules that have no build of their present sources for the Python of .venv."""
    query = "from totalorder._native import *; print(*(m for m in MODULES if not build_of(source_of(m)).exists()))"
    return subprocess.check_output([str(VENV_PYTHON), "-c", query], cwd=ROOT, text=True).split()


def compile_modules() -> None:
    """Compiles the modules whose sources have changed since the installation. Without a compiler they run as Python."""
    if not (modules := uncompiled_modules()):
        return
    if not compiles("Python.h"):
        report(
            "reading will be slower, because a C compiler or Python's headers are missing. "
            "Install them (Debian, Ubuntu: gcc libc6-dev python3-dev), and run make setup again."
        )
        return

    report(f"compiling {', '.join(modules)}")
    subprocess.run([str(VENV_PYTHON), "setup.py", "-q", "build_ext", "--inplace"], cwd=ROOT, check=False)
    if modules := uncompiled_modules():
        fail(f"{', '.join(modules)} could not be compiled (see above)")


# --- Java and jars ----------------------------------------------------------------------------------------------------


def ensure_java() -> None:
    """Finds Java 25, or installs it if that is possible without a prompt."""
    from totalorder.errors import EnvironmentProblem
    from totalorder.local.java import find_java

    try:
        find_java()
    except EnvironmentProblem as problem:
        report(problem.what)
        if not apt_install(JAVA_PACKAGES):
            fail(problem.remedy)
        find_java()


def ensure_relay_test_programs() -> None:
    """Installs the programs that the tests of the relay's browser clients need."""
    path = os.environ.get("PATH", "") + os.pathsep + "/usr/sbin"  # Debian puts nginx there, outside a user's PATH.
    for program, package in (("chromium", "chromium"), ("node", "nodejs"), ("npm", "npm"), ("nginx", "nginx")):
        if shutil.which(program, path=path) is None and not apt_install((package,)):
            fail(f"the browser tests need {program} on PATH; install the package {package}")


def ensure_deployment_checkers() -> None:
    """Installs helm, Prometheus and promtool, which check the chart and the alert rules. Debian has no helm."""
    path = os.environ.get("PATH", "") + os.pathsep + str(PROGRAMS / "bin")
    if shutil.which("helm", path=path) is None:
        install_helm()
    if shutil.which("promtool", path=path) is None and not unpack_promtool():
        fail("the tests of alerts need promtool on PATH; it is part of Prometheus")


def unpack_promtool() -> bool:
    """Takes promtool, which conda-forge lacks, from Debian's package. Installing that could start a server."""
    if shutil.which("apt-get") is None:
        return False
    report("unpacking promtool from its Debian package")
    apt_install(())  # This only updates the package lists.
    with tempfile.TemporaryDirectory() as folder:
        for package in ("promtool", "prometheus"):  # Older releases have only the second.
            subprocess.run(["apt-get", "download", package], cwd=folder, capture_output=True, check=False)
            for archive in Path(folder).glob("*.deb"):
                subprocess.run(["dpkg-deb", "--extract", str(archive), folder], check=True)
                (PROGRAMS / "bin").mkdir(parents=True, exist_ok=True)
                shutil.copy(Path(folder, "usr/bin/promtool"), PROGRAMS / "bin")
                return True
    return False


def install_helm() -> None:
    if shutil.which("micromamba") is None:
        fail("the deployment tests need helm on PATH, or micromamba to install it")
    report("installing helm and Prometheus from conda-forge")
    command = ["micromamba", "create", "-q", "-y", "-p", str(PROGRAMS), "--override-channels", "-c", "conda-forge"]
    if subprocess.run([*command, *CHECKERS], stdout=sys.stderr, check=False).returncode != 0:
        fail("micromamba failed (see above). The first run needs network access.")


def ensure_postgresql() -> None:
    """Installs PostgreSQL, which the demo, the benchmark and the tests of change data capture need."""
    found = shutil.which("initdb") or any(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    if not found and not apt_install(("postgresql",)):
        fail("change data capture needs PostgreSQL's initdb and pgbench on PATH; install the package postgresql")


def ensure_pgbouncer() -> None:
    """Installs PgBouncer, through which the tests of handlers connect."""
    found = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if not found and not apt_install(("pgbouncer",)):
        fail("the tests of handlers need pgbouncer on PATH; install the package pgbouncer")


def ensure_wrk() -> None:
    """Installs the load generator of `bench replicas`."""
    if shutil.which("wrk") is None and not apt_install(("wrk",)):
        fail("the benchmark of services needs wrk on PATH; install the package wrk")


def ensure_mariadb() -> None:
    """Installs MariaDB's server for the tests of handlers. Unlike mariadb-server, this package starts no service."""
    found = shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin")
    if not found and not apt_install(("mariadb-server-core",)):
        fail("the tests of handlers need mariadbd on PATH; install the package mariadb-server-core")


def fetch_npm_packages() -> None:
    """Downloads the archives of the pinned npm packages. Nothing is installed, and none of their scripts run."""
    archives = {}
    for line in NPM_PACKAGES.read_text().splitlines()[1:]:
        digest, package = line.split()
        archives[package] = NPM_ARCHIVES / f"{package.lstrip('@').replace('/', '-').replace('@', '-')}.tgz", digest

    def missing() -> "list[str]":
        return [
            package
            for package, (archive, digest) in archives.items()
            if not archive.exists() or hashlib.sha256(archive.read_bytes()).hexdigest() != digest
        ]

    if packages := missing():
        report(f"downloading {len(packages)} npm packages")
        NPM_ARCHIVES.mkdir(parents=True, exist_ok=True)
        command = ["npm", "pack", "--loglevel=error", "--ignore-scripts", *packages]
        if subprocess.run(command, cwd=NPM_ARCHIVES, stdout=subprocess.DEVNULL, check=False).returncode != 0:
            fail("npm failed (see above). The first run needs network access. Run the same command again to resume.")
        if packages := missing():
            fail(f"these downloads do not match {NPM_PACKAGES.name}: {', '.join(packages)}. Check npm's registry.")


def apt_install(names: "tuple[str, ...]") -> bool:
    """Installs the first available of these Debian packages. An entry may name several, separated by spaces.

    Returns False if apt-get is missing, if this user cannot become root, or if no package can be installed.
    """
    apt = shutil.which("apt-get")
    if apt is None:
        return False
    become_root = [] if os.geteuid() == 0 else ["sudo", "-n"]
    if become_root and not may_sudo():
        return False
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    installs = [["install", "-q", "-y", "--no-install-recommends", *name.split()] for name in names]
    for arguments in (["update", "-q"], *installs):
        report(f"apt-get {' '.join(arguments)}")
        done = subprocess.run([*become_root, apt, *arguments], env=environment, stdout=sys.stderr, check=False)
        if arguments[0] == "install" and done.returncode == 0:
            return True
    return False


def may_sudo() -> bool:
    """Returns whether sudo is installed and needs no password."""
    if shutil.which("sudo") is None:
        return False
    return subprocess.run(["sudo", "-n", "true"], capture_output=True, check=False).returncode == 0


def fetch_jars(*sets: str) -> None:
    """Downloads the jars with the Python of .venv, because its pyspark provides Ivy."""
    if subprocess.run([str(VENV_PYTHON), "-m", "totalorder.jars", *sets], cwd=ROOT, check=False).returncode != 0:
        fail("the jars could not be fetched (see above)")


if __name__ == "__main__":
    main()
