"""Relay processes on a real broker, with Chromium as a client. The sequencer is a thread, without Spark."""

import json
import re
import signal
import subprocess
import sys
import urllib.request

import pytest
from harness.thread_sequencer import ThreadSequencer
from playwright.sync_api import expect
from relay_server.browser import browser, expect_rows, page
from relay_server.running import take
from waiting import BOUND_S, wait_until

from totalorder.errors import SettingsError
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.relay import RelayReader
from totalorder.subscriber import Reader

__all__ = ["browser", "page"]
pytestmark = [pytest.mark.broker, pytest.mark.slow]

EVENT_SOURCE = """(topics) => {
  window.seen = [];
  const source = new EventSource("/v1/events?" + topics.map((topic) => `topic=${topic}`).join("&"));
  source.onmessage = (message) => seen.push(JSON.parse(message.data).g);
  return new Promise((resolve) => source.addEventListener("start", () => resolve()));
}"""


@pytest.fixture
def relay_process(broker):
    """Start `totalorder relay`, and return the process with its address as `url`."""
    processes = []

    def start(domain, *arguments, port=0):
        command = [sys.executable, "-m", "totalorder.cli", "relay", "-d", domain, "-b", broker.bootstrap_servers]
        process = subprocess.Popen([*command, "--listen", str(port), *arguments], stdout=subprocess.PIPE, text=True)
        processes.append(process)
        process.url, process.port = re.search(r"(http://127.0.0.1:(\d+))/", process.stdout.readline()).groups()
        return process

    yield start
    for process in processes:
        process.kill()
        process.communicate()


@pytest.mark.long
def test_all_clients_get_a_readers_order_across_the_death_of_their_relay(
    broker, new_topic, unique_name, relay_process, page
):
    servers, domain = broker.bootstrap_servers, unique_name("domain")
    *topics, other = all_topics = [new_topic(stem, partitions=2) for stem in ("orders", "payments", "other")]
    with (
        ThreadSequencer(servers, domain, all_topics),
        kafka_clients.producer(servers) as producer,
        Reader(topics, domain=domain, bootstrap_servers=servers, start="now") as direct,
    ):

        def publish(count):
            for number in range(count):
                producer.send(all_topics[number % 3], value=b'{"n": %d}' % number, headers=[("h", b"\xff")])
            producer.flush(BOUND_S)

        first = relay_process(domain, "--topics", ",".join(topics))
        # The second relay has one tree for the whole domain, and so little memory that resuming needs a replay.
        second = relay_process(domain, "--history-mb", "0.005", "--publish", topics[0])
        page.goto(f"{first.url}/?relay={first.url}&relay={second.url}")
        expect(page.locator("#state")).to_have_text(f"Connected to 127.0.0.1:{first.port}")
        page.evaluate(EVENT_SOURCE, topics)
        with RelayReader(topics, relays=[first.url, second.url]) as relayed:
            publish(60)
            expected = take(direct, 40)
            expect_rows(page, [event.g for event in expected])
            publish(60)
            first.send_signal(signal.SIGKILL)
            publish(60)
            with urllib.request.urlopen(f"{second.url}/v1/topics/{topics[0]}?key=k", b"posted", BOUND_S) as response:
                posted = json.load(response)
            expected += take(direct, 81)
            assert take(relayed, 121) == expected
        assert [(e.key, e.partition, e.offset) for e in expected if e.value == b"posted"] == [
            (b"k", posted["partition"], posted["offset"])
        ]
        gs = [event.g for event in expected]
        expect_rows(page, gs)
        expect(page.locator("#state")).to_have_text(f"Connected to 127.0.0.1:{second.port}")

        with RelayReader(topics, relays=second.url, start="earliest", until=expected[-1].position) as replayed:
            assert list(replayed) == expected
        with urllib.request.urlopen(f"{second.url}/v1/status", timeout=BOUND_S) as response:
            assert json.load(response)["counters"]["replays"] >= 1
        with pytest.raises(SettingsError, match="after the end of the order"):
            RelayReader([other], relays=second.url, start=expected[0].position.at(10**6))

        relay_process(domain, "--topics", ",".join(topics), port=first.port)
        wait_until(lambda: page.evaluate("seen.length") >= len(gs), "the bare EventSource has resumed")
        assert page.evaluate("seen") == gs
        second.send_signal(signal.SIGTERM)
        assert second.wait(BOUND_S) == 0
