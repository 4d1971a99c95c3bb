"""A Flask application under `gunicorn --preload`, on a real broker. The job is a thread."""

import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest
from harness.thread_sequencer import ThreadSequencer
from services.databases import Databases
from waiting import BOUND_S

pytestmark = [pytest.mark.broker, pytest.mark.slow]

APPLICATION = """
import os
from types import SimpleNamespace
from flask import Flask
from services.running import Account, service_of

def create(domain, servers, topic, url, starts):
    ledger = service_of(SimpleNamespace(domain=domain, bootstrap_servers=servers), url, topic=topic)
    ledger.engine.connect().close()  # the pool now has a connection
    if starts:
        ledger.start()
    app = Flask(__name__)

    @app.post("/<id>")
    def pay(id):
        balance = ledger.blocking.submit(topic, {"to": "ann", "amount": 1}, id=id)
        assert ledger.blocking.result(id) == balance <= ledger.blocking.get(Account, "ann").balance
        return [balance, os.getpid()]

    return app
"""


@pytest.mark.parametrize(
    ("kind", "starts"), [pytest.param("sqlite", True, marks=pytest.mark.long), ("postgresql", False)]
)
def test_forked_processes_serve_blocking_calls(kind, starts, broker, new_topic, unique_name, tmp_path, pytestconfig):
    def pay(number):
        with closing(HTTPConnection(*listener.getsockname(), timeout=2 * BOUND_S)) as client:
            client.request("POST", f"/p{number}")
            response = client.getresponse()
            assert response.status == 200, log.read_text()
            return json.load(response)

    servers, topic, log = broker.bootstrap_servers, new_topic("events"), tmp_path / "log"
    (tmp_path / "shop.py").write_text(APPLICATION)
    with ExitStack() as stack:
        url = Databases(stack, tmp_path).new(kind)
        job = stack.enter_context(ThreadSequencer(servers, unique_name("shop"), (topic,), partitions=1))
        job.wait_for_slice_log()
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))

        command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "--no-control-socket"]
        command += [f"--bind=fd://{listener.fileno()}", f"--pythonpath={pytestconfig.rootpath / 'tests' / 'support'}"]
        command += [f"shop:create{job.domain, servers, topic, url, starts}"]
        output = stack.enter_context(log.open("w"))
        server = stack.enter_context(
            subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()], stderr=output)
        )
        stack.callback(server.terminate)

        answers = []
        with ThreadPoolExecutor(4) as pool:
            while len({process for _, process in answers}) < 2:
                answers += pool.map(pay, range(len(answers), len(answers) + 8))

    assert sorted(balance for balance, _ in answers) == list(range(1, len(answers) + 1))
    assert server.returncode == 0
    assert "Traceback" not in log.read_text()
