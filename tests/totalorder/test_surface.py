"""The names that the manual shows are what tests/surface.json records, and the guard notices each kind of break."""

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
    shown = SCRIPT["shown"](SCRIPT["current"](), SCRIPT["manual_words"]())
    assert sorted(shown.keys() - RECORDED.keys()) == [], "run `make surface`"


def test_only_what_the_manual_shows_is_protected():
    entries = ["python: to.Reader.poll(timeout_s)", "command: to read --no-wait", "setting: read Settings.domain"]
    hidden = ["python: to.Reader.pump", "python: to.Pump.poll", "command: to read --wait", "json: read pumped"]
    words = SCRIPT["_code_words"]("## domain\nIt must pump: `to.Reader.poll(timeout_s)`\n```\nto read --no-wait\n```")
    assert list(SCRIPT["shown"](dict.fromkeys(entries + hidden, ""), words)) == entries


def test_a_break_needs_its_name_in_the_newest_section_of_the_changelog():
    recorded = dict.fromkeys(["python: to.Old", "python: to.Old.poll", "python: to.Older", "python: to.f(size)"], "")
    changelog = "# Changelog\n## 2\nReplace `Old`. Its size is the same.\n## 1\nAdded `Older`."
    left = SCRIPT["unannounced"](SCRIPT["breaks"](recorded, {}), changelog)
    assert [line.split()[1] for line in left] == ["to.Older", "to.f(size)"]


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


@pytest.mark.parametrize(
    ("name", "required", "optional"),
    [
        ("python: f(a)", "keyword-only", "keyword-only, default ''"),
        ("python: f()", "requires a, b", "requires a"),
        ("command: c --a", "value, required", "value, default None"),
        ("command: c requires", "--a, --b", "--a"),
        ("setting: s", '{"enum": ["a", "b"], "type": "string"}', '{"type": "string"}'),
    ],
)
def test_a_requirement_may_be_dropped_but_not_added(name, required, optional):
    assert SCRIPT["breaks"]({name: required}, {name: optional}) == []
    assert SCRIPT["breaks"]({name: optional}, {name: required}) != []
