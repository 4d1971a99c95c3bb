"""The demo's check finds each kind of violation, and the demo passes on real processes."""

import io
import re

import pytest
from rich.console import Console

from totalorder.edge.demo.check import COMPLETE, ONCE, ORDER, SOURCE_ORDER, check
from totalorder.edge.demo.history import Entry, HistoryReader, HistoryWriter
from totalorder.edge.demo.run import run_demo, verdict
from totalorder.errors import EnvironmentProblem, Error
from totalorder.local import broker

A1, B1, A2 = Entry("A1", "1-a-1"), Entry("B1", "2-b-1"), Entry("A2", "3-a-2")


def console():
    return Console(file=io.StringIO(), width=80)


@pytest.mark.parametrize(
    ("stream", "expected"),
    [
        ([A1, B1, A2], {}),
        ([A1, A2, B1._replace(late=True)], {}),
        ([A1, B1, A2, B1._replace(redelivered=True)], {}),
        ([A1, A2, B1], {ORDER: ["m has out of order B1"]}),
        ([A1, A2, B1._replace(redelivered=True)], {ORDER: ["m has out of order B1"]}),
        ([A1, A2], {COMPLETE: ["m lacks B1"]}),
        ([A1, B1._replace(label="X"), A2], {COMPLETE: ["m lacks B1", "m has unknown events X"]}),
        ([A1, B1, A2, A2], {ONCE: ["m repeats A2"]}),
        ([B1, A2, A1._replace(late=True)], {SOURCE_ORDER: ["m has out of order A1"]}),
    ],
)
def test_the_check_reports_exactly_the_violated_guarantee(stream, expected):
    found = check([A1, B1, A2], {"sound": [A1, B1, A2], "m": stream})
    assert {guarantee: texts for guarantee, texts in found.items() if texts} == expected


def test_a_duplicate_in_kafka_fails_the_verdict():
    screen = console()
    with pytest.raises(Error, match="Edge demo failed"):
        verdict(screen, [A1], {"A": [A1], "Kafka": [A1, A1]})
    assert "Kafka repeats A1" in screen.file.getvalue()
    assert "PASSED" not in screen.file.getvalue()


def test_a_half_written_line_is_read_when_it_is_complete(tmp_path):
    path = tmp_path / "history"
    HistoryWriter(path).add("delivered", A1)
    line = path.read_bytes()
    path.write_bytes(line[:9])
    reader = HistoryReader(path)
    assert reader.read().delivered == []
    path.write_bytes(line)
    assert reader.read().delivered == reader.read().delivered == [A1]


@pytest.mark.slow
def test_without_java_the_demo_shows_the_group(monkeypatch):
    def no_java():
        raise EnvironmentProblem("No Java 25 found")

    monkeypatch.setattr(broker, "find_java", no_java)
    screen = console()
    run_demo(console=screen)
    text = screen.file.getvalue()
    assert "No Java 25 found" in text
    assert re.search(r"[A-H]3\*", text), "the split makes some events late"
    assert "Kafka |" not in text
    assert "PASSED: every member delivered every event. The gateway was not tested." in text


@pytest.mark.broker
@pytest.mark.long
@pytest.mark.timeout(900)
def test_the_demo_passes_with_kafka():
    screen = console()
    run_demo(console=screen)
    assert "47 Kafka records" in screen.file.getvalue()
    assert "Kafka has each event once." in screen.file.getvalue()
