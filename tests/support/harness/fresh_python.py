"""A virtual environment with a requirement's dependencies but without the project, built offline."""

import fcntl
import importlib.metadata
import os
import re
import shutil
import subprocess
import sysconfig
import tomllib
import venv
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
FOLDERS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["setuptools"]["package-dir"]
TOOLS = {"pip", "setuptools", "Cython"}
SCRIPTS = sysconfig.get_path("scripts")


def needed_by(requirement: str) -> set[str]:
    """Return the transitive requirements of an installed package and its extras, such as "grpcio" or "a[b]"."""
    needed, queue = set(), [requirement]
    while queue:
        name, extras = split_extras(queue.pop())
        for one in importlib.metadata.requires(name) or []:
            wanted, _, condition = one.partition(";")
            extra = re.search(r"extra == ['\"](.+?)['\"]", condition)
            plain = re.match(r"[\w.-]+(\[[\w.,-]+\])?", wanted.strip())
            assert plain is not None
            if (extra and extra[1] not in extras) or plain[0] in needed or not installed(split_extras(plain[0])[0]):
                continue
            needed.add(plain[0])
            queue.append(plain[0])
    return needed


def split_extras(requirement: str) -> tuple[str, set[str]]:
    """Split "a[b,c]" into ("a", {"b", "c"})."""
    name, _, extras = requirement.rstrip("]").partition("[")
    return name, set(extras.split(",")) if extras else set()


def installed(name: str) -> bool:
    """Whether this Python has the package."""
    try:
        importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return False
    return True


class FreshPython:
    """A virtual environment in `root`/venv that has pip, the build tools and what `requirement` needs, as links."""

    def __init__(self, root: Path, requirement: str, *, also: tuple[str, ...] = (), has_compiler: bool = True) -> None:
        """`also` names further packages to install."""
        self.root = self.folder = root
        venv.create(root / "venv", with_pip=False)
        self.bin = root / "venv" / "bin"
        self.site = Path(sysconfig.get_path("purelib", vars={"base": str(root / "venv")}))
        wanted = needed_by(requirement).union(also, *map(needed_by, also))
        for name in {split_extras(one)[0] for one in wanted} - {"totalorder"} | TOOLS:
            self._link(importlib.metadata.distribution(name))
        pip = self.bin / "pip"
        pip.write_text(f'#!/bin/sh\nexec {self.bin}/python -m pip "$@"\n')
        pip.chmod(0o755)
        self.environment = {
            "CFLAGS": "-O0",  # which compiles much faster
            "HOME": str(root),
            "JAVA_HOME": os.environ.get("JAVA_HOME", ""),
            "PATH": f"{self.bin}:{os.environ['PATH'].replace(SCRIPTS, '')}",
            "PIP_NO_INDEX": "1",
            "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        }
        if not has_compiler:
            self.environment["CC"] = str(root / "no-compiler")

    def _link(self, package: importlib.metadata.Distribution) -> None:
        site = Path(str(package.locate_file("")))
        names = {file.parts[0] for file in package.files or ()} - {"..", "__pycache__"}
        for path in (site / name for name in names):
            link = self.site / path.name
            if path.exists() and not link.exists():
                link.symlink_to(path)

    def install_wheel(self) -> None:
        """Copy the project to `root`/source, build its wheel in `root`, and install it without extras."""
        self._build_wheel(self.root)
        self.run("pip", "install", "-q", "--no-deps", *map(str, self.root.glob("*.whl")))

    def install_shared_wheel(self, folders: pytest.TempPathFactory) -> None:
        """Like `install_wheel`, but all workers of a test run share one build, and no source remains."""
        shared = folders.getbasetemp()
        if "PYTEST_XDIST_WORKER" in os.environ:
            shared = shared.parent
        with (shared / "wheel.lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            if not any(shared.glob("*.whl")):
                self._build_wheel(shared)
                shutil.rmtree(self.root / "source")
        (wheel,) = shared.glob("*.whl")
        self.run("pip", "install", "-q", "--no-deps", "--no-compile", shutil.copy(wheel, self.root))

    def _build_wheel(self, folder: Path) -> None:
        self.run("pip", "wheel", "-q", "--no-deps", "--no-build-isolation", "-w", str(folder), str(self._copy_source()))

    def install_from_git(self) -> None:
        """Commit the project to a repository in `root`/source, and install it from that URL without extras."""
        source = self._copy_source()
        git = ("git", "-C", str(source), "-c", "user.name=test", "-c", "user.email=test@example.com")
        for words in (("init", "-q"), ("add", "."), ("commit", "-q", "-m", "Add all files")):
            self.run(*git, *words)
        self.run("pip", "install", "-q", "--no-deps", "--no-build-isolation", f"git+file://localhost{source}")

    def _copy_source(self) -> Path:
        source = self.root / "source"
        for folder in FOLDERS.values():
            shutil.copytree(ROOT / folder, source / folder, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        for name in ("pyproject.toml", "setup.py", "README.md"):
            shutil.copy(ROOT / name, source)
        return source

    def run(self, *command: str, code: int = 0) -> str:
        """Run a command, check its exit code and return its output."""
        done = subprocess.run(
            command, cwd=self.folder, env=self.environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT, text=True, timeout=600, check=False,
        )  # fmt: skip
        assert done.returncode == code, f"{' '.join(command)}\n{done.stdout}"
        return done.stdout
