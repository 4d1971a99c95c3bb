"""What a load balancer sees of a relay: readiness, idle connections and the drain."""

import asyncio
import http.client
import json
import re
import signal
import subprocess
import sys
import time

import pytest
from relay_server.memory_feed import MemoryPublisher
from relay_server.running import take
from waiting import BOUND_S, wait_until

from totalorder.relay import RelayReader
from totalorder.relay.server import relay as relay_module


def get_health(connection):
    connection.request("GET", "/health")
    with connection.getresponse() as response:
        return response.status, json.load(response)["status"], response.will_close


@pytest.mark.slow
def test_after_sigterm_a_relay_is_not_ready_but_serves_until_a_second_signal(order, start_relay):
    command = [sys.executable, "-m", "totalorder.cli", "relay", "--topics", "orders", "--listen", "0"]
    command += ["--upstream", start_relay().url, "--drain-s", "1000"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            url, port = re.search(r"(http://127.0.0.1:(\d+))/", process.stdout.readline()).groups()
            balancer = http.client.HTTPConnection("127.0.0.1", port, timeout=BOUND_S)
            wait_until(lambda: get_health(balancer) == (200, "ok", False), "the relay is ready")
            process.send_signal(signal.SIGTERM)
            wait_until(lambda: get_health(balancer) == (503, "stopping", True), "the relay drains")
            with RelayReader(["orders"], relays=url) as reader:
                order.add("orders")
                assert take(reader, 1)[0].g == 1
            process.send_signal(signal.SIGTERM)
            assert process.wait(BOUND_S) == 0
        finally:
            process.kill()


def test_a_drain_ends_by_itself(start_relay):
    relay = start_relay(drain_s=0.05)
    relay.call(relay.relay.drain)
    relay.join()
    assert relay.failure is None


def test_a_stopping_relay_finishes_the_events_that_it_is_publishing(order, start_relay, monkeypatch):
    class SlowPublisher(MemoryPublisher):
        async def publish(self, *event):
            relay.relay.stop()
            await asyncio.sleep(0.5)
            return await super().publish(*event)

    monkeypatch.setattr(relay_module, "_SHUTDOWN_S", 0.05)
    relay = start_relay(publisher=SlowPublisher(order), publish=("orders",))
    assert relay.json("/v1/topics/orders", method="POST", body=b"1")[0] == 200


def test_an_idle_connection_outlasts_the_timeouts_of_load_balancers(start_relay):
    relay = start_relay()
    balancer = http.client.HTTPConnection("127.0.0.1", relay.port, timeout=BOUND_S)
    get_health(balancer)
    for later_s in (0, 900):
        relay.call(lambda: relay.relay._close_idle_connections(time.monotonic() + later_s))  # noqa: B023
    assert get_health(balancer) == (200, "ok", False)
    balancer.close()
