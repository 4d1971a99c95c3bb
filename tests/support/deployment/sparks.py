"""Installs other versions of pyspark into the cache. A process selects one with PYTHONPATH."""

import fcntl
import os
import runpy
import subprocess
import sys
from pathlib import Path

from totalorder.local.jars import cache_dir
from totalorder.local.java import OLDER, find_java

_BYTECODE = Path(__file__).parents[3] / "scripts/bytecode.py"
DELTA = ("delta-spark==4.4.0", "importlib_metadata==8.7.1", "zipp==3.23.0")


def has_delta(version: str) -> bool:
    """Return whether the package delta-spark accepts this pyspark."""
    return tuple(map(int, version.split("."))) <= (4, 2, 0)


def installed(version: str) -> Path:
    """Return the folder with this pyspark, and delta-spark if it fits. The first call also downloads the jars."""
    folder = cache_dir() / "pyspark" / version
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            pip = [sys.executable, "-m", "pip", "install", "-q", "--upgrade", "--no-deps", "--no-build-isolation"]
            packages = (f"pyspark=={version}", *(DELTA if has_delta(version) else ()))
            subprocess.run([*pip, "--no-compile", "--target", folder, *packages], check=True)
            add_bytecode = runpy.run_path(str(_BYTECODE))["add_bytecode"]
            for archive in folder.glob("pyspark/python/lib/*.zip"):
                add_bytecode(archive)
            (folder / "complete").touch()
    jars = [sys.executable, "-m", "totalorder.jars", "spark"]
    subprocess.run(jars, env=os.environ | {"PYTHONPATH": str(folder)}, check=True)
    return folder


def select(version: str, monkeypatch) -> Path:
    """Make new processes use this pyspark, and return its spark-submit."""
    folder = installed(version)
    monkeypatch.setenv("PYTHONPATH", str(folder))
    monkeypatch.setenv("SPARK_HOME", str(folder / "pyspark"))
    if version.startswith(("4.0.", "4.1.")):
        monkeypatch.setenv("JAVA_HOME", str(find_java(OLDER).path))
    return folder / "pyspark/bin/spark-submit"
