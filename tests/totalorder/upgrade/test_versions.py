"""A format's version cannot change without the package version and docs/operations/upgrading.md."""

import re
import tomllib
from pathlib import Path

import totalorder

ROOT = Path(__file__).parents[3]
PAGE = (ROOT / "docs" / "operations" / "upgrading.md").read_text(encoding="utf-8")
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))
RELEASED = {
    "0.2.0": {
        "edge/datagrams.py": 1,
        "edge/directory.py STATUS_VERSION": 1,
        "edge/journal.py SCHEMA_VERSION": 1,
        "edge/uplink/formats.py": 1,
        "monitoring/assessment.py": 1,
        "relay/mesh/wire.py": 1,
        "sequencer/snapshot.py": 1,
        "sequencer/state.py": 3,
        "sequencer/wire/control.py": 1,
        "sequencer/wire/control.py ANSWER_VERSION": 2,
        "sequencer/wire/cuts.py": 2,
        "sequencer/wire/position.py": 3,
        "sequencer/wire/receipts.py": 3,
        "sequencer/wire/slices/records.py": 1,
        "sequencer/wire/stamps_codec.py": 4,
        "sinks/schema.py": 3,
        "sites/core/membership.py": 1,
        "sites/core/saved.py": 1,
        "streaming/checkpoint/domain_record.py": 5,
        "streaming/checkpoint/offset_log.py": 2,
        "subscriber/api/dead_letter.py": 1,
        "subscriber/receipts/carried.py": 1,
        "subscriber/positions/sql_version.py": 1,
        "subscriber/standby/election.py": 1,
        "upgrade/journal.py": 1,
    },
}
"""The format versions of each package version. Add an entry for a new one, and never change an existing entry."""
RELEASED["0.3.0"] = RELEASED["0.2.0"] | {
    "cdc/cursor.py": 1,
    "sinks/audit/progress.py": 1,
    "subscriber/live_position.py": 1,
    "export/records.py": 1,
    "kafka/producing/state.py": 1,
}
RELEASED["0.4.0"] = RELEASED["0.3.0"] | {"spark/source.py": 1}
RELEASED["0.5.0"] = RELEASED["0.4.0"] | {
    "subscriber/positions/sql_version.py": 2,
    "streaming/checkpoint/offset_log.py": 3,
}
RELEASED["0.6.0"] = RELEASED["0.5.0"]
RELEASED["0.7.0"] = RELEASED["0.6.0"] | {
    "sequencer/wire/receipts.py BEFORE_GRANT_VERSION": 4,
    "sinks/schema.py": 4,
    "subscriber/receipts/carried.py BEFORE_GRANT_VERSION": 2,
}
RELEASED["0.8.0"] = RELEASED["0.7.0"]
RELEASED["0.9.0"] = RELEASED["0.8.0"]
RELEASED["0.10.0"] = RELEASED["0.9.0"]
RELEASED["0.11.0"] = RELEASED["0.10.0"] | {"sinks/schema.py": 5, "service/bookkeeping/own_topic.py": 1}
RELEASED["0.12.0"] = RELEASED["0.11.0"] | {"service/history/records.py": 1}
RELEASED["0.13.0"] = RELEASED["0.12.0"] | {
    "sequencer/wire/stamps_codec.py": 5,
    "streaming/checkpoint/offset_log.py SEVERAL": 4,
}


def in_code():
    """Return every module's constant `VERSION`, `…_VERSION` or `SEVERAL` that is a small number."""
    return {
        path.relative_to(ROOT).as_posix().removeprefix("totalorder/") + (f" {name}" if name != "VERSION" else ""): int(
            version
        )
        for folder in PROJECT["tool"]["setuptools"]["package-dir"].values()
        for path in (ROOT / folder).rglob("*.py")
        for name, version in re.findall(r"(?m)^((?:\w+_)?VERSION|SEVERAL) = (\d{1,3})$", path.read_text("utf-8"))
    }


def table():
    """Return the heading and the rows of the page's table of format versions."""
    text = PAGE.partition("## Format versions")[2].partition("\n## ")[0]
    head, _, *rows = ([cell.strip(" `") for cell in line.split("|")[1:-1]] for line in re.findall(r"(?m)^\|.*", text))
    return head, rows


def test_a_changed_format_needs_a_new_package_version():
    assert totalorder.__version__ == PROJECT["project"]["version"] == list(RELEASED)[-1]
    assert in_code() == RELEASED[totalorder.__version__], "raise the package version, and add it to RELEASED"


def test_the_page_has_the_current_version_of_every_format():
    head, rows = table()
    assert head[-2] == totalorder.__version__
    assert {row[-1]: int(row[-2]) for row in rows} == in_code()


def test_the_page_and_the_changelog_have_a_section_for_the_package_version():
    changelog = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8")
    assert f"\n## Upgrading to {totalorder.__version__}\n" in PAGE
    assert re.search(rf"(?m)^## {re.escape(totalorder.__version__)}\b", changelog)


def test_only_the_upgrade_command_imports_the_old_decoders():
    folders = PROJECT["tool"]["setuptools"]["package-dir"].values()
    paths = (path for folder in folders for path in (ROOT / folder).rglob("*.py"))
    importers = [path for path in paths if "totalorder.upgrade" in path.read_text("utf-8")]
    importers = [path for path in importers if not path.is_relative_to(ROOT / "totalorder" / "upgrade")]
    assert importers == [ROOT / "totalorder" / "cli" / "jobs" / "upgrade.py"]
