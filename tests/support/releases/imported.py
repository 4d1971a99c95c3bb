"""Imports the subscriber of an earlier release beside the current one, so that both can run in one simulation.

Its source is a fixture, because a shallow clone lacks the commit. This command writes it:

    git archive COMMIT sequencer totalorder/subscriber totalorder/kafka ':(glob)totalorder/*.py' | xz

From 0.11.0 on, it also has totalorder/service, totalorder/sites and totalorder/monitoring.
"""

import importlib
import sys
import tarfile
from pathlib import Path
from types import ModuleType

_SOURCES = Path(__file__).resolve().parents[2] / "fixtures" / "subscribers"


def unpack(release: str, folder: Path) -> None:
    """Make `folder` an entry of PYTHONPATH that has a release."""
    with tarfile.open(_SOURCES / f"{release}.tar.xz") as packed:
        packed.extractall(folder)
    (folder / "sequencer").rename(folder / "totalorder" / "sequencer")


def subscriber_of(release: str, folder: Path) -> ModuleType:
    """Return that release's `totalorder.subscriber`, unpacked into `folder`."""
    unpack(release, folder)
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
