"""`totalorder demo --relay`: its verdict, and a whole run with its page open in Chromium."""

import json
import os
import shutil
import subprocess
import sys

import pytest
from rich.console import Console

from totalorder.demo.relay.clients import Interest, Record
from totalorder.demo.relay.verdict import Verdict, compare, render

LATE = Interest("late", ("a",), "delay_min > 30", lambda flight: flight["delay_min"] > 30)
ORDER = [
    Record(g, topic, 0, g, b'{"delay_min":%d}' % delay)
    for g, (topic, delay) in enumerate([("a", 40), ("b", 50), ("a", 10), ("a", 60)], start=1)
]
FIRST, OTHER_TOPIC, PUNCTUAL, LAST = ORDER


def verdict(received, *, relays=(1, 2), ordered=4):
    return Verdict(published=4, ordered=ordered, killed=1, clients=[compare(LATE, received, ORDER, list(relays))])


def shown(found):
    console = Console(record=True, width=200)
    console.print(render(found))
    return console.export_text()


def test_the_demo_passes_if_a_client_that_moved_has_exactly_its_events():
    found = verdict([FIRST, LAST])
    assert found.ok
    assert "Passed: relay 1 was killed, and 1 of 1 clients resumed" in shown(found)


@pytest.mark.parametrize(
    ("received", "missing", "extra"),
    [
        ([FIRST], 1, 0),
        ([LAST, FIRST], 0, 0),
        ([FIRST, FIRST, LAST], 0, 1),
        ([FIRST, OTHER_TOPIC, PUNCTUAL, LAST], 0, 2),
        ([FIRST, LAST._replace(value=b"{}")], 1, 1),
    ],
)
def test_any_difference_from_the_order_fails_the_demo(received, missing, extra):
    found = verdict(received)
    assert not found.ok
    assert (found.clients[0].missing, found.clients[0].extra) == (missing, extra)
    assert "Failed: a client's events differ" in shown(found)


@pytest.mark.parametrize(
    ("fault", "message"),
    [({"relays": [2]}, "no client moved"), ({"relays": [1]}, "no client moved"), ({"ordered": 3}, "has 3 of 4")],
)
def test_a_run_that_proves_too_little_fails(fault, message):
    found = verdict([FIRST, LAST], **fault)
    assert not found.ok
    assert message in shown(found)


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.spark
@pytest.mark.timeout(900)
def test_the_page_and_all_clients_receive_everything_across_the_kill(tmp_path):
    from playwright.sync_api import expect, sync_playwright

    command = [
        sys.executable,
        "-m",
        "totalorder.cli",
        "demo",
        "--relay",
        "--events",
        "600",
        "--minutes",
        "0.3",
        "--json",
    ]
    environment = {**os.environ, "TMPDIR": str(tmp_path)}
    with (
        sync_playwright() as playwright,
        playwright.chromium.launch(executable_path=shutil.which("chromium")) as browser,
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as demo,
    ):
        try:
            page = browser.new_page()
            page.goto(next(line for line in demo.stderr if line.startswith("http://")).strip())
            output, log = demo.communicate(timeout=600)
        finally:
            demo.kill()
        assert demo.returncode == 0, log
        expect(page.locator("#count")).to_have_text("600 events received", timeout=60_000)
    found = json.loads(output)
    assert (found["ok"], found["published"]) == (True, 600)
    assert found["moved"] >= 2
    assert all(client["received"] > 0 for client in found["clients"])
    assert [path.name for path in tmp_path.iterdir() if not path.name.startswith("hsperfdata")] == []
