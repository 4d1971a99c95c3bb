"""Golden scripts for the engine. Each shows one scenario, and its trace may change only on purpose.

`TOTALORDER_REWRITE_TRACES=1 pytest tests/sequencer/test_traces.py` regenerates the traces. Commit a changed trace only
when you understand the cause.
"""

import os
from pathlib import Path

import pytest
from harness.golden import run_script

SCRIPTS = sorted((Path(__file__).parent / "traces").glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_the_trace_is_as_written(path: Path) -> None:
    script = path.read_text()
    traced = run_script(script)
    if os.environ.get("TOTALORDER_REWRITE_TRACES"):
        path.write_text(traced)
    assert traced == script


def test_trace_scripts_exist() -> None:
    assert len(SCRIPTS) >= 5
