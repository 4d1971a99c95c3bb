"""The public surface is what tests/surface.json records, and the guard notices each kind of break."""

import json
import runpy
from pathlib import Path

import pytest

import totalorder
from totalorder.cli import app, subscribe
from totalorder.sinks import schema

SCRIPT = runpy.run_path(str(Path(__file__).parents[2] / "scripts" / "surface.py"))
RECORDED = json.loads(SCRIPT["RECORD"].read_text(encoding="utf-8"))


def breaks():
    return SCRIPT["breaks"](RECORDED, SCRIPT["current"]())


def test_no_recorded_interface_is_removed_or_changed():
    assert breaks() == []


def test_every_addition_is_recorded():
    assert sorted(SCRIPT["current"]().keys() - RECORDED.keys()) == [], "run `make surface`"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "name", "value", "report"),
    [
        (totalorder.Reader, "poll", lambda self, timeout_s=1.0: None, "Reader.poll(timeout_s) was"),
        (totalorder.Reader, "poll", lambda self, wait_s=0.0: None, "Reader.poll(timeout_s) was"),
        (totalorder.Reader, "stop", lambda self, reason: None, "Reader.stop() is new: requires reason"),
        (totalorder.Reader, "position", lambda self: None, "Reader.position was 'attribute'"),
        (subscribe, "register", lambda app: None, "totalorder subscribe --id was"),
        (schema, "TABLES", {}, "column: events.g was"),
    ],
)
def test_the_guard_reports_a_break(monkeypatch, target, name, value, report):
    monkeypatch.setattr(app, "build_app", app.build_app.__wrapped__)  # without the cache of command_cache.py
    monkeypatch.setattr(target, name, value)
    assert any(report in line for line in breaks())


def test_the_audit_package_exports_the_names_of_the_former_module():
    from totalorder.sinks import audit

    names = "Audit Auditor FEW_ROWS KNOWN NOT_JUDGED Result SQL_CONF Said Verdict audits check_is_query check_root "
    names += "check_values choose parameters_of parse_audit read_audit violated words_of"
    assert [name for name in names.split() if not hasattr(audit, name)] == []
    assert "gaps" in {each.name for each in audit.audits()}
