"""Precompiles the modules that Python would otherwise compile in every process. Setup runs this in `.venv`.

Spark's workers import pyspark from a zip archive of sources, in which Python cannot cache bytecode. That costs one CPU
second in each of the four processes that a job starts. The installed packages and the project's own are compiled too,
for environments that set PYTHONDONTWRITEBYTECODE.
"""

import compileall
import py_compile
import re
import shutil
import sys
import sysconfig
import tempfile
from importlib.util import find_spec
from pathlib import Path
from zipfile import ZipFile

ROOT = Path(__file__).resolve().parent.parent
_FOLDERS = ("bench", "sequencer", "sinks", "streaming", "totalorder", "tests/support")


def add_bytecode(archive: Path) -> None:
    """Adds a .pyc file next to each source file in the archive. An interrupted run leaves the archive unchanged."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as folder:
        copy, compiled = Path(shutil.copy(archive, folder)), str(Path(folder) / "compiled")
        with ZipFile(copy, "a") as packed:
            names = {name for name in packed.namelist() if "/tests/" not in name}
            for name in sorted(name for name in names if name.endswith(".py") and f"{name}c" not in names):
                source, mode = packed.extract(name, folder), py_compile.PycInvalidationMode.UNCHECKED_HASH
                if py_compile.compile(source, compiled, str(archive / name), invalidation_mode=mode, quiet=2):
                    packed.write(compiled, f"{name}c")
        copy.replace(archive)


def compile_packages() -> None:
    compileall.compile_dir(sysconfig.get_path("purelib"), rx=re.compile(r"site-packages/.*/tests/"), quiet=2, workers=0)
    for folder in _FOLDERS:
        compileall.compile_dir(ROOT / folder, quiet=1)


def compile_spark() -> None:
    spark = find_spec("pyspark")
    assert spark is not None, "setup installs pyspark before it runs this script"
    for archive in Path(str(spark.origin)).parent.glob("python/lib/*.zip"):
        add_bytecode(archive)


if __name__ == "__main__":
    {"packages": compile_packages, "spark": compile_spark}[sys.argv[1]]()
