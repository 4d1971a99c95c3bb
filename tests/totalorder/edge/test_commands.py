import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from edge_groups.processes import COMMAND

from totalorder.cli.app import main
from totalorder.edge import EdgeGroup, pipe


def run(folder, text, *options):
    command = [*COMMAND, "run", "hall", "--key", "key", "--dir", "a", "--listen", "127.0.0.1:0", "--exit-at-eof"]
    done = subprocess.run([*command, *options], input=text, capture_output=True, cwd=folder, timeout=120, check=False)
    return done.returncode, [json.loads(line) for line in done.stdout.splitlines()], done.stderr.decode()


@pytest.fixture
def folder(tmp_path, capsys):
    with pytest.raises(SystemExit, match="0"):
        main(["edge", "key"])
    (tmp_path / "key").write_text(capsys.readouterr().out)
    return tmp_path


def test_run_publishes_lines_and_names_those_that_it_refuses(folder, capsys):
    code, lines, log = run(folder, b"one\r\n\n" + b"x" * 2_000_000 + b"\n\xff\x1b\nlast", "--member", "press")
    assert [line.get("value") or line["value_base64"] for line in lines] == ["one", "/xs=", "last"]
    assert "Line 3 was not published. Event is too large" in log
    assert code == 1
    with pytest.raises(SystemExit, match="1"):
        main(["edge", "status", "--dir", str(folder / "a")])
    shown = capsys.readouterr().out
    assert "press of group hall" in shown
    assert "not running" in shown
    assert "3 published, 3 delivered, 0 late, 0 missed" in shown


def test_run_reads_json_and_gives_a_receipt_for_each_line(folder):
    text = (
        b'{"topic": "saw", "value": "a"}\n{"value_base64": "/w=="}\n{"value": 5}\n{}\n[[[\n{"topic": "", "value": ""}\n'
    )
    code, lines, log = run(folder, text, "--json-input", "--receipts")
    receipts = {line["line"]: line for line in lines if "line" in line}
    events = [line for line in lines if "place" in line]
    assert [(event["place"], event["topic"]) for event in events] == [
        (receipts[1]["published"], "saw"),
        (receipts[2]["published"], "events"),
    ]
    assert sorted(number for number, receipt in receipts.items() if "refused" in receipt) == [3, 4, 5, 6]
    assert (code, "Traceback" in log) == (1, False)


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        (b"a\r\rb\rc", [b"a", b"", b"b", b"c"]),
        (b"event\r" * 100_000 + b"last\r", [b"event"] * 100_000 + [b"last"]),
        (b"a\rb\nc\rd", [b"a\rb", b"c\rd"]),
    ],
    ids=["CR", "longer than a line may be", "CR inside lines"],
)
def test_lines_end_with_cr_if_the_input_has_no_lf(tmp_path, text, lines):
    (tmp_path / "input").write_bytes(text)
    with (tmp_path / "input").open("rb") as file:
        assert [line for batch in pipe._lines(file.fileno()) for line in batch] == lines


def test_a_device_that_ends_lines_with_cr_is_read_without_waiting_for_the_end():
    read, write = os.pipe()
    with open(read, "rb"), open(write, "wb", buffering=0) as device:
        batches = pipe._lines(read)
        for text, lines in ((b"a\rb\r", [b"a", b"b"]), (b"c\r", [b"c"])):
            device.write(text)
            assert next(batches) == lines


def test_paths_may_start_with_a_tilde(folder, monkeypatch):
    monkeypatch.setenv("HOME", str(folder))
    settings = EdgeGroup("hall", key=Path("~/key"), dir="~/a", faults_file="~/faults")._node.settings
    assert (settings.key, settings.directory, settings.faults_file) == (folder / "key", folder / "a", folder / "faults")
    code, lines, _ = run(folder, b"one\rtwo\r", "--key=~/key", "--dir=~/b")
    assert (code, [line["value"] for line in lines], (folder / "b").is_dir()) == (0, ["one", "two"], True)


def test_status_does_not_call_a_stopped_members_file_new_after_the_clock_stepped_back(folder, monkeypatch, capsys):
    run(folder, b"")
    earlier = time.time() - 3_600
    monkeypatch.setattr(time, "time", lambda: earlier)
    with pytest.raises(SystemExit, match="1"):
        main(["edge", "status", "--dir", str(folder / "a")])
    assert "(not running; the age of this status is unknown" in capsys.readouterr().out


@pytest.mark.parametrize("content", [None, "{", '{"version": 2}', '{"version": 1}'])
def test_status_explains_a_directory_without_a_usable_status(tmp_path, capsys, content):
    if content:
        (tmp_path / "status.json").write_text(content)
        (tmp_path / "lock").touch()
    with pytest.raises(SystemExit, match="1"):
        main(["edge", "status", "--dir", str(tmp_path)])
    assert str(tmp_path) in capsys.readouterr().err


def test_a_group_needs_neither_kafka_nor_spark():
    script = (
        "import sys, totalorder.edge as edge; assert 'msgspec' not in sys.modules; edge.EdgeGroup;"
        "import totalorder.edge.pipe; print({'kafka', 'confluent_kafka', 'pyspark', 'pyarrow'} & set(sys.modules))"
    )
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "set()\n"
