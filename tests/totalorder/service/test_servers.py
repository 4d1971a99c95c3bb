"""A server ends when its service does."""

import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from waiting import BOUND_S

SERVER = """
import socket, sys
from contextlib import asynccontextmanager
import uvicorn
from fastapi import FastAPI
from services.running import service_of
import totalorder as to
from totalorder.service.worker.applier import Applier
from totalorder.testing import MemoryDomain

def lose(*_):
    raise to.EventsLost("Kafka has deleted events")

Applier._finish = lose
domain = MemoryDomain()
service = service_of(domain, sys.argv[1])

@asynccontextmanager
async def own(app):
    async with service.lifespan():
        yield

app = FastAPI(lifespan=own if sys.argv[3] == "own" else service.lifespan)

@app.post("/")
async def publish():
    domain.publish("events", {})

uvicorn.Server(uvicorn.Config(app)).run([socket.socket(fileno=int(sys.argv[2]))])
"""


@pytest.mark.slow
@pytest.mark.parametrize("lifespan", ["own", "direct"])
def test_a_permanent_error_ends_uvicorn(lifespan, url, pytestconfig):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-c", SERVER, url, str(listener.fileno()), lifespan]
        folder = pytestconfig.rootpath / "tests" / "support"
        with subprocess.Popen(
            command, cwd=folder, pass_fds=[listener.fileno()], stderr=subprocess.PIPE, text=True
        ) as server:
            try:
                with closing(HTTPConnection(*listener.getsockname(), timeout=2 * BOUND_S)) as client:
                    client.request("POST", "/")
                    assert client.getresponse().status == 200
                _, log = server.communicate(timeout=BOUND_S)
            finally:
                server.kill()
    assert server.returncode != 0
    assert "Kafka has deleted events" in log
