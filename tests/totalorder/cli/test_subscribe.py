"""How `totalorder subscribe` prints the library's log."""

import json
import logging

import pytest
import typer

from totalorder.cli.options import place_of
from totalorder.cli.subscribe import event_line, printing_warnings
from totalorder.errors import Error, SettingsError
from totalorder.subscriber import Event, Lost

LOG = logging.getLogger("totalorder.subscriber")


@pytest.mark.parametrize("as_json", [False, True])
def test_warnings_go_to_stderr_and_the_final_error_is_not_repeated(
    as_json: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    level = LOG.level
    with printing_warnings(as_json=as_json) as log:
        LOG.info("granted, which the command prints itself")
        LOG.warning("before %d", 1)
        log.setLevel(logging.INFO)
        LOG.info("waits")
        LOG.error("has stopped")
    LOG.warning("not of this command")
    out, err = capsys.readouterr()
    assert out == ""
    said = [{"level": "warning", "said": "before 1"}, {"level": "info", "said": "waits"}]
    assert err.splitlines() == [json.dumps(each) if as_json else each["said"] for each in said]
    assert LOG.level == level


@pytest.mark.parametrize(("kind", "code"), [(Error, 1), (SettingsError, 2)])
def test_the_final_error_is_json_in_json_mode(kind: type[Error], code: int, capsys: pytest.CaptureFixture[str]) -> None:
    error = kind("it went wrong", remedy="Fix it")
    with pytest.raises(typer.Exit) as ended, printing_warnings(as_json=True):
        raise error
    assert (ended.value.exit_code, json.loads(capsys.readouterr().err)) == (
        code,
        {"level": "error", "said": str(error)},
    )
    with pytest.raises(kind), printing_warnings(as_json=False):
        raise error


def test_a_topic_that_a_key_names_writes_neither_lines_of_its_own_nor_to_the_terminal() -> None:
    topic = "a\n\x1b[2J"
    event = Event(topic, "k", "id", 0, 0, None, b"", (), 0, 1, 1, {}, None, 1)
    lost = Lost(topic, "k", "id", 0, 0, 0, 1, 1, None, 1)
    for each in (event, lost):
        assert r"a\n\x1b[2J#1" in event_line(each, as_json=False)


def test_a_time_beyond_the_calendar_is_wrong_usage() -> None:
    with pytest.raises(SettingsError, match="is unknown"):
        place_of("--start", "9999-12-31T23:59-12:00", "now")
