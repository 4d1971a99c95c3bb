"""Imports the subscriber of an earlier commit beside the current one, so that both can run in one simulation."""

import importlib
import subprocess
import sys
from pathlib import Path
from types import ModuleType

_ROOT = Path(__file__).resolve().parents[3]


def subscriber_of(commit: str, folder: Path) -> ModuleType | None:
    """Return that commit's `totalorder.subscriber`, unpacked into `folder`, or None if git does not have it."""
    for package, parent in (("totalorder", folder), ("sequencer", folder / "totalorder")):
        archive = subprocess.run(["git", "-C", _ROOT, "archive", commit, package], capture_output=True, check=False)
        if archive.returncode:
            return None
        subprocess.run(["tar", "-x", "-C", parent], input=archive.stdout, check=True)

    current, finders = _take_modules(), sys.meta_path[:]
    sys.path.insert(0, str(folder))
    try:
        found = importlib.import_module("totalorder.subscriber")
        assert all(Path(module.__file__).is_relative_to(folder) for module in _take_modules().values())
        return found
    finally:
        sys.path.remove(str(folder))
        sys.meta_path[:] = finders
        _take_modules()
        sys.modules.update(current)


def _take_modules() -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "totalorder"}
