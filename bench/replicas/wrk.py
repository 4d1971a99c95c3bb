"""Posts transfers with the load generator wrk."""

import json
import shutil
import subprocess
from pathlib import Path
from typing import Any

from totalorder.bench.services.bank import Payment
from totalorder.errors import EnvironmentProblem, Error

ID_START = "wrk-"
SCRIPT = """
local accounts, run, number = 0, "", 0

function init(arguments)
  accounts = tonumber(arguments[1])
  run = arguments[2]
end

-- The id spells out the transfer, so that a replay needs only the ids.
function request()
  number = number + 1
  local source = math.random(accounts) - 1
  local target = math.random(accounts) - 1
  local amount = math.random(100)
  local id = string.format("wrk-%s-%08d-%d-%d-%d", run, number, source, target, amount)
  local body = '{"id": "%s", "reference": "%s", "source": "account%d", "target": "account%d", "amount": %d}'
  local headers = {["Content-Type"] = "application/json"}
  return wrk.format("POST", "/transfers", headers, body:format(id, id, source, target, amount))
end

function done(summary, latency)
  local errors = summary.errors
  local failed = errors.connect + errors.read + errors.write + errors.status + errors.timeout
  local line = '{"responses": %d, "failed": %d, "seconds": %f, "p50_ms": %f}'
  print(line:format(summary.requests, failed, summary.duration / 1e6, latency:percentile(50) / 1e3))
end
"""
_TIMEOUT_S = 60


def check_available() -> None:
    """Raises EnvironmentProblem unless wrk is installed."""
    if shutil.which("wrk") is None:
        raise EnvironmentProblem(
            "The parts http and latency need the load generator wrk, which was not found",
            remedy="Install it (Debian, Ubuntu: apt-get install wrk), or choose other parts with --only",
        )


def post_transfers(url: str, folder: Path, *, run: int, clients: int, seconds: int, accounts: int) -> dict[str, Any]:
    """Returns wrk's figures. Each client waits for a response before its next request. `run` makes the ids unique."""
    script = folder / "transfers.lua"
    script.write_text(SCRIPT, encoding="utf-8")
    options = ["-t1", f"-c{clients}", f"-d{seconds}s", f"--timeout={_TIMEOUT_S}s", f"--script={script}"]
    command = ["wrk", *options, url, "--", str(accounts), f"{run:03}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Error(f"wrk failed: {done.stderr.strip() or done.stdout.strip()}")

    figures: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    if figures["failed"]:
        raise Error(f"{figures['failed']} requests failed", remedy="Try an idle machine")
    return figures


def payment_of(payment_id: str) -> Payment:
    """Returns the transfer that has this id."""
    source, target, amount = payment_id.split("-")[-3:]
    accounts = {"source": f"account{source}", "target": f"account{target}"}
    return {"id": payment_id, "reference": payment_id, **accounts, "amount": int(amount)}
