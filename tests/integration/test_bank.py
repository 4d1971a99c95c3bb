"""Runs two replicas of docs/cookbook/bank.py on a real broker."""

import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest
from harness.thread_sequencer import ThreadSequencer
from waiting import wait_until

from totalorder.local.broker import free_port

BANK = Path(__file__).parents[2] / "docs/cookbook/bank.py"


def request(port, path, body=None):
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
        response = connection.getresponse()
        return response.status, json.load(response)


@pytest.mark.broker
@pytest.mark.slow
def test_both_replicas_show_each_payment_and_reject_the_same_overdrafts(broker, new_topic, unique_name, tmp_path):
    names = {"deposits": new_topic("deposits", partitions=2), "transfers": new_topic("transfers", partitions=2)}
    script, domain = BANK.read_text(encoding="utf-8"), unique_name("bank")
    for old, new in {**names, "bank": domain}.items():  # the broker is shared
        script = script.replace(f'"{old}"', f'"{new}"')

    @contextmanager
    def replica(name):
        port = free_port()
        arguments = [name, str(port), f"sqlite:///{tmp_path / name}.db", broker.bootstrap_servers]

        def is_ready():
            assert process.poll() is None
            with suppress(ConnectionRefusedError):
                return request(port, "/ready")[0] == 200

        with subprocess.Popen([sys.executable, "-c", script, *arguments]) as process:
            try:
                wait_until(is_ready, "the replica has caught up", bound_s=90)
                yield port
                process.terminate()
                assert process.wait(60) == 0
            finally:
                process.kill()

    def transfer(port):
        return request(port, f"/{names['transfers']}", {"from": "ann", "to": "bob", "amount": 3})[1]

    with ThreadSequencer(broker.bootstrap_servers, domain, names.values()), replica("one") as one:
        assert request(one, f"/{names['deposits']}", {"to": "ann", "amount": 13})[1]["status"] == "accepted"
        assert request(one, f"/{names['deposits']}", {"to": "ann", "amount": -1})[0] == 400
        with replica("two") as two, ThreadPoolExecutor() as pool:
            assert transfer(one)["status"] == "accepted"
            assert request(two, "/accounts/bob") == (200, {"name": "bob", "balance": 3})
            results = list(pool.map(transfer, [one, two] * 3))
            assert sorted(result["status"] for result in results) == ["accepted"] * 3 + ["rejected"] * 3
            for port in (one, two):
                assert [request(port, f"/payments/{result['id']}")[1] for result in results] == results
        with replica("two") as two:  # `initial` does not apply again
            assert [request(two, f"/accounts/{name}")[1]["balance"] for name in ("ann", "bob")] == [1, 12]
