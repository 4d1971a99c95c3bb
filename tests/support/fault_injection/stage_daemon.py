"""The sequencer's Python daemon, in which a test can hold a task in one of a trigger's stages."""

import os
import runpy
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

FOLDER = "STAGE_FAULTS"
"""The environment variable with the directory through which the test and the tasks talk."""


@contextmanager
def held(folder, stage):
    """Hold the next task of "tally", "fold" or "stamp". Yields a function for its executor's id, or None so far."""
    (folder / f"hold-{stage}").touch()
    try:
        yield lambda: next((int(path.suffix[1:]) for path in folder.glob("held.*")), None)
    finally:
        for path in (folder / f"hold-{stage}", *folder.glob("held.*")):
            path.unlink(missing_ok=True)


def _gate(module, stage):
    function, folder = getattr(module, stage), Path(os.environ[FOLDER])

    def gated(*arguments, **options):
        with suppress(FileNotFoundError):
            executor = psutil.Process().parent().parent()
            mark = (folder / f"hold-{stage}").rename(folder / f"held.{executor.pid}")
            while mark.exists():
                time.sleep(0.05)
        return function(*arguments, **options)

    setattr(module, stage, gated)


if __name__ == "__main__":
    from totalorder.streaming.query import processor, stages

    _gate(stages, "tally")
    _gate(processor, "fold")
    _gate(stages, "stamp")
    runpy.run_module("totalorder.streaming.daemon", run_name="__main__")
