"""Checks that the audit files have complete headers, and tests the parser."""

from pathlib import Path

import pytest

from totalorder.errors import SettingsError
from totalorder.sinks.audit.auditor import Audit, audits, parse_audit, read_audit

PAGE = Path(__file__).resolve().parents[2] / "docs/operations/audits.md"


@pytest.mark.parametrize("audit", audits(), ids=lambda audit: audit.name)
def test_every_audit_file_has_a_title_and_an_explanation(audit: Audit) -> None:
    assert audit.title != audit.name
    assert audit.how
    assert audit.sql.startswith(("WITH", "SELECT"))
    assert bool(audit.proves) != bool(audit.view)


@pytest.mark.parametrize("audit", audits(), ids=lambda audit: audit.name)
def test_every_audit_is_in_the_docs(audit: Audit) -> None:
    assert f"`{audit.name}`" in PAGE.read_text(encoding="utf-8")


def test_the_head_goes_over_lines_and_parameters_are_found() -> None:
    head = "-- title: Who had :n\n--   and why\n-- judges: never\n-- subject: events\n"
    text = f"{head}SELECT ':no', a::INT -- :not\nFROM t WHERE n = :n;\n"
    audit = parse_audit("mine", text)
    assert (audit.title, audit.judges, audit.parameters) == ("Who had :n and why", "never", ("n",))
    assert audit.subject == "events"
    assert audit.sql.startswith("SELECT ':no'")
    assert not audit.sql.endswith(";")


def test_an_audit_without_a_header_uses_its_file_name_as_title(tmp_path: Path) -> None:
    path = tmp_path / "mine.sql"
    path.write_text("SELECT 1")
    assert read_audit(path).title == "mine"


def test_bad_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="Cannot read the audit"):
        read_audit(tmp_path / "absent.sql")
    (tmp_path / "bytes.sql").write_bytes(b"SELECT \xff")
    with pytest.raises(SettingsError, match="not UTF-8 text"):
        read_audit(tmp_path / "bytes.sql")
    with pytest.raises(SettingsError, match="judges: sometimes is unknown"):
        parse_audit("mine", "-- judges: sometimes\nSELECT 1")
    with pytest.raises(SettingsError, match="subject: nonsense is not a table"):
        parse_audit("mine", "-- subject: nonsense\nSELECT 1")


@pytest.mark.parametrize(
    "text",
    [
        "\n-- title: Mine\n-- judges: never\nSELECT 1",
        "-- title: Mine \n-- judges: never \t\nSELECT 1",
        "-- title: Mine\n\n-- judges: never\n\nSELECT 1\n\n",
        "  --title:Mine\n\t--judges:never\n  SELECT 1",
        "--  Title : Mine\n--\tJUDGES :\u00a0Never\nSELECT 1",
        "\ufeff\r\n-- title: Mine\r\n-- judges: never\r\nSELECT 1;\r\n\x1a",
        "-- title: Mine\r-- judges: never\rSELECT 1\r",
        "-- judges: never\n-- It's only a report.\n-- title: Mine\n-- author: Kim\nSELECT 1",
        "-- title: Mine\n--------\n-- judges: 'never' -- a report\nSELECT 1; -- the end\n",
        "-- title: Mine\n\n-- Count the rows.\n-- judges: never\nSELECT 1",
        "/* Copyright: us /* all of us */ */\n-- title: Mine\n-- judges: never\nSELECT 1",
        "/*\n * title: Mine\n * judges: never\n */\nSELECT 1",
    ],
)
def test_a_header_is_read_as_people_type_it(tmp_path: Path, text: str) -> None:
    (tmp_path / "mine.sql").write_bytes(text.encode())
    audit = read_audit(tmp_path / "mine.sql")
    assert (audit.title, audit.judges, audit.sql) == ("Mine", "never", "SELECT 1")


def test_settings_may_have_any_case_and_spacing() -> None:
    audit = parse_audit("mine", "-- judges: min_subscriptions=1\n-- subject: Events \n-- -- judges: never\nSELECT 1")
    assert (audit.judges, audit.subject) == ("min_subscriptions = 1", "events")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"-- judge: never\nSELECT 1", "judge is not a key"),
        (b"SELECT 1\n-- judges: never", "comes after the start of the query"),
        (b"SELECT 1; SELECT 2", "Only one statement"),
        ("SELECT 'é'".encode("cp1252"), "not UTF-8 text"),
        pytest.param(b"SELECT 1" + b" " * 4_000_000, "more than 4,000,000 bytes", id="large"),
    ],
)
def test_a_file_that_would_be_misread_is_refused(tmp_path: Path, content: bytes, message: str) -> None:
    (tmp_path / "mine.sql").write_bytes(content)
    with pytest.raises(SettingsError, match=message):
        read_audit(tmp_path / "mine.sql")
