"""The daemon from which Spark forks the lineage job's workers."""

import subprocess
import sys

import pytest

from totalorder.sinks import session

DAEMON = "spark.python.daemon.module"


@pytest.mark.parametrize(("given", "used"), [(None, "totalorder.sinks.daemon"), ("platform.daemon", "platform.daemon")])
def test_a_session_uses_it_unless_the_platform_has_chosen_one(monkeypatch, given, used):
    monkeypatch.setattr(session, "given_option", {DAEMON: given}.get)
    monkeypatch.setattr(session, "start_session", lambda settings, **_: settings.spark)
    assert session.start_delta_session("lineage")[DAEMON] == used


@pytest.mark.slow
def test_it_imports_the_tasks_but_not_numba():
    code = "import sys, totalorder.sinks.daemon; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stdout.split()
    assert "totalorder.sinks.tasks.worker" in loaded
    assert "numba" not in loaded
