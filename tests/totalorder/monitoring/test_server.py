"""The metrics server, and the metrics of each component."""

import asyncio
import json
import re
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import yaml
from operations.components import SECRET, all_metrics, sequencer_metrics, status_metrics
from operations.domain import free_port, get, scrape, values
from prometheus_client import generate_latest
from waiting import wait_until

from totalorder.cli.app import main
from totalorder.edge.keys import generate_key
from totalorder.errors import SettingsError
from totalorder.export.monitoring import ExportMetrics
from totalorder.monitoring import nodes
from totalorder.monitoring.server import MAX_CONNECTIONS, registry_of, serving

ROOT = Path(__file__).resolve().parents[3]


def test_health_readiness_and_metrics_endpoints_reflect_the_job():
    metrics, job = sequencer_metrics()
    with serving(metrics, 0) as port:
        assert get(port, "/readyz") == (200, "ok\n")
        found = scrape(port)
        for change, state in (("stands_still_s", "stalled"), ("broker_is_away", "broker unreachable")):
            setattr(job, change, 12)
            assert (get(port, "/readyz"), get(port, "/healthz?x=1")[0]) == ((503, f"{state}\n"), 200)
        assert scrape(port)["totalorder_ready:sequencer"] == 0
        assert get(port, "/")[0] == 404
        assert SECRET not in get(port, "/metrics")[1]
    assert get(port, "/healthz")[0] == 0
    expected = {"events_total": 18, "grants_total": 2, "rejections_total": 4, "losses_total": 2}
    expected |= {"batch_seconds_sum": 0.5, "batch_seconds_bucket:0.2": 0, "sample_period_seconds": 0.03}
    assert {name: found[f"totalorder_sequencer_{name}"] for name in expected} == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "status"),
    [("starting", 503), ("waiting for a site", 503), ("standby", 200), ("waiting for a snapshot", 200), ("ok", 200)],
)
def test_the_probe_of_rollouts_passes_for_a_standby_but_not_before_kafka_has_responded(state, status):
    export = SimpleNamespace(state=state, polled_at=time.monotonic(), settings=SimpleNamespace(id="billing"))
    with serving(ExportMetrics(export, None, "shop"), 0) as port:
        assert get(port, "/healthz?started") == (status, f"{state}\n")
        assert get(port, "/healthz")[0] == 200, "a restart would not help"


def test_the_server_listens_on_loopback_by_default():
    with serving(sequencer_metrics()[0], 0) as port, socket.create_server(("127.0.0.2", port)):
        assert get(port, "/healthz")[0] == 200


@pytest.mark.parametrize("command", [["status"], ["sample"], ["relay", "--client=kafka-python"]])
def test_a_port_in_use_is_refused_before_any_work(command, capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(SystemExit) as end:
        main([*command, "-b", f"127.0.0.1:{free_port()}", "--metrics-port", str(taken.getsockname()[1])])
    assert end.value.code == 2
    assert re.search(r"Cannot serve metrics on '127.0.0.1' port \d+: Address already in use", capsys.readouterr().err)


@pytest.mark.parametrize(("host", "port"), [("\0", 1), ("127.0.0.1", 70_000)])
def test_an_invalid_address(host, port):
    with pytest.raises(SettingsError, match="Cannot serve metrics"), serving(sequencer_metrics()[0], port, host):
        pass


def test_idle_and_malformed_clients_do_no_lasting_harm(capsys):
    with serving(sequencer_metrics()[0], 0) as port:
        with ExitStack() as stack:
            clients = [
                stack.enter_context(socket.create_connection(("127.0.0.1", port))) for _ in range(MAX_CONNECTIONS + 5)
            ]
            clients[0].sendall(b"\xff\x00 nonsense\r\n\r\n")
            assert clients[-1].recv(1) == b""
        wait_until(lambda: get(port, "/healthz")[0] == 200, "the server responds again")
    assert capsys.readouterr().err == ""


def test_the_number_of_series_is_bounded():
    few, many = (values(generate_latest(registry_of(status_metrics(size))).decode()) for size in (100, 5_000))
    assert len(few) == len(many) < 600
    assert many["totalorder_subscription_lag_events:service-4999"] == 5_000, "the most lag is always shown"
    assert many["totalorder_domain_topics"] == 5_000


@pytest.mark.parametrize(("status", "ready"), [("lagging", True), ("stopping", False)])
def test_a_relay_is_ready_while_it_serves_from_memory(status, ready):
    async def health():
        metrics = nodes.RelayMetrics("shop")
        metrics.watch(SimpleNamespace(health=lambda: {"status": status}), "shop")
        return await asyncio.to_thread(metrics.health)

    assert asyncio.run(health()).ready == ready


def test_a_relay_whose_event_loop_hangs_is_not_live(monkeypatch):
    monkeypatch.setattr(nodes, "_LOOP_TIMEOUT_S", 0.01)
    metrics = nodes.RelayMetrics("shop")
    assert (metrics.health().live, metrics.health().ready) == (True, False)

    async def hang():
        metrics.watch(None, "shop")
        return metrics.health()

    assert not asyncio.run(hang()).live


@pytest.mark.slow
def test_a_real_edge_member(tmp_path):
    (tmp_path / "key").write_text(generate_key())
    port = free_port()
    command = [
        "edge",
        "run",
        "line",
        "--key",
        "key",
        "--dir",
        "a",
        "--listen",
        "127.0.0.1:0",
        "--metrics-port",
        str(port),
    ]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-m", "totalorder.cli", *command], cwd=tmp_path, **pipes) as member:
        try:
            member.stdin.write(b"one\ntwo\n")
            member.stdin.flush()
            wait_until(
                lambda: time.sleep(0.2) or scrape(port).get("totalorder_edge_events_total:delivered") == 2,
                "2 events",
                bound_s=90,
            )
            assert get(port, "/readyz") == (200, "ok\n")
            assert (tmp_path / "key").read_text().strip() not in get(port, "/metrics")[1]
        finally:
            member.terminate()


def names_in(text):
    return set(re.findall(r"\btotalorder_[a-z_]+", text))


def test_every_metric_that_rules_dashboard_and_docs_name_exists():
    served = {key.partition(":")[0] for key in all_metrics()}
    pages = [ROOT / "docs" / "operations" / name for name in ("runbook.md", "monitoring.md", "standby.md")]
    json.loads((ROOT / "conf" / "grafana-dashboard.json").read_text())
    for path in (ROOT / "conf" / "alerts.yml", ROOT / "conf" / "grafana-dashboard.json", *pages):
        assert names_in(path.read_text()) <= served, path
    families = {re.sub(r"_(bucket|count|sum|created)$", "", name) for name in served if name.startswith("totalorder_")}
    assert names_in((ROOT / "docs" / "reference" / "metrics.md").read_text()) == families


def test_every_alert_has_a_runbook_entry():
    (group,) = yaml.safe_load((ROOT / "conf" / "alerts.yml").read_text())["groups"]
    headings = re.findall(r"^## (Totalorder\w+)$", (ROOT / "docs/operations/runbook.md").read_text(), re.MULTILINE)
    assert [rule["alert"] for rule in group["rules"]] == headings
    for rule in group["rules"]:
        assert rule["annotations"]["runbook"] == f"docs/operations/runbook.md#{rule['alert'].lower()}"
