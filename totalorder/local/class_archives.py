"""Finds the archives of parsed and verified classes from which a JVM starts sooner (class data sharing).

`scripts/class_archives.py` creates them. They are optional, and a JVM ignores one that was made with another Java or
other jars.
"""

import os
from pathlib import Path
from typing import Literal

from totalorder.local.jars import cache_dir

Program = Literal["broker", "spark"]
QUIET = "-Xlog:cds*=off"


def archive_path(program: Program) -> Path:
    """Returns where the program's archive is kept."""
    return cache_dir() / "classes" / f"{program}.jsa"


def archive_options(program: Program) -> tuple[str, ...]:
    """Returns the JVM options that use the program's archive, if there is one."""
    path = str(archive_path(program))
    is_usable = os.access(path, os.R_OK) and os.pathsep not in path  # The option takes a list of paths.
    return (f"-XX:SharedArchiveFile={path}", QUIET) if is_usable else ()
