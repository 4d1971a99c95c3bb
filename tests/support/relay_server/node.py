"""Runs scripts that use the JavaScript client in Node."""

import json
import shutil
import subprocess
from contextlib import contextmanager
from importlib.resources import files

import pytest
from waiting import BOUND_S

PRELUDE = """
import { read } from "./client.mjs";
import { once } from "node:events";
const input = JSON.parse(process.argv[2]);
const say = (value) => console.log(JSON.stringify(value));
const pause = async () => { await once(process.stdin.resume(), "data"); process.stdin.destroy(); };
const take = async (stream, count) => {
  const gs = [];
  while (gs.length < count) gs.push((await stream.next()).value.g);
  return gs;
};
"""


@pytest.fixture
def node(tmp_path):
    """Run a script that has `input`, `say`, `pause` and `take`. It must exit by itself once its streams are closed."""
    assert shutil.which("node"), "these tests need Node 20.10 or later on PATH"
    (tmp_path / "client.mjs").write_bytes((files("totalorder.relay") / "static/client.js").read_bytes())

    @contextmanager
    def run(script, value):
        (tmp_path / "test.mjs").write_text(PRELUDE + script)
        command = ["node", "--no-warnings", "--experimental-websocket", tmp_path / "test.mjs", json.dumps(value)]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
            try:
                yield lambda: json.loads(process.stdout.readline()), lambda: process.stdin.write(b"\n")
                assert process.wait(BOUND_S) == 0
            finally:
                process.kill()

    return run
