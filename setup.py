"""Compiles the modules that totalorder/_native.py lists. pyproject.toml has the rest of the build's settings.

A module that cannot be compiled, as on a machine without a C compiler, is installed only as Python.
"""

import os
import runpy
import shutil
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError

native = SimpleNamespace(**runpy.run_path("totalorder/_native.py"))
SOURCES = {module: native.source_of(module) for module in native.MODULES}
# Annotations are for mypy. Only .pxd files give C types.
CYTHON = (sys.executable, "-m", "cython", "-3", "--directive", "annotation_typing=False")
# CFLAGS replaces Python's own flags, with their optimization. Full debug information would slow the build down.
FLAGS = ["-g1"] if " -O" in f" {os.environ.get('CFLAGS', '')}" else ["-g1", "-O2"]


class BuildModules(build_ext):
    """Builds each module under the file name that `BuildFinder` expects."""

    def get_ext_filename(self, fullname: str) -> str:
        path = Path(super().get_ext_filename(fullname))
        return str(path.with_name(native.build_of(SOURCES[fullname]).name) if fullname in SOURCES else path)

    def get_ext_fullpath(self, ext_name: str) -> str:
        path = Path(super().get_ext_fullpath(ext_name))
        return str(path.with_name(native.build_of(SOURCES[ext_name]).name))

    def build_extension(self, ext: Extension) -> None:
        build = Path(self.get_ext_fullpath(ext.name))
        for stale in native.stale_builds(build):
            stale.unlink()

        if self.force or not build.exists():
            self._require_compiler()
            ext.sources = [self._translate(ext.name)]
            super().build_extension(ext)

    def copy_extensions_to_source(self) -> None:
        super().copy_extensions_to_source()
        for build in filter(Path.exists, map(native.build_of, SOURCES.values())):
            for stale in native.stale_builds(build):
                stale.unlink()

    def _require_compiler(self) -> None:
        """Saves the time of a translation that could not be compiled."""
        command = getattr(self.compiler, "compiler_so", None)  # Only Unix compilers have it.
        if command and shutil.which(command[0]) is None:
            raise CompileError(f"the C compiler {command[0]} was not found")

    def _translate(self, module: str) -> str:
        """Returns the module's C file. Cython gets a copy of the sources whose folders match the import name."""
        root = folder = Path(self.build_temp, module)
        shutil.rmtree(root, ignore_errors=True)
        for package in module.split(".")[:-1]:
            folder /= package
            folder.mkdir(parents=True)
            (folder / "__init__.py").touch()
        for path in native.inputs_of(SOURCES[module]):
            shutil.copy(path, folder)

        source = folder / SOURCES[module].name
        if subprocess.run([*CYTHON, source.relative_to(root)], cwd=root, check=False).returncode != 0:
            raise CompileError(f"Cython could not translate {module}")
        return str(source.with_suffix(".c"))


setup(
    ext_modules=[Extension(module, [], extra_compile_args=FLAGS, optional=True) for module in SOURCES],
    options={"build_ext": {"parallel": True}},
    cmdclass={"build_ext": BuildModules},
)
