"""`totalorder broker`: runs a local Kafka broker or cluster in the foreground."""

import json
import signal
import sys
import time
from collections.abc import Mapping
from contextlib import closing, nullcontext
from pathlib import Path
from typing import Annotated, NoReturn

import typer

from totalorder.cli.options import Json, notice_if_slow, on_hangup, option
from totalorder.errors import BrokerUnavailable

_USUAL_PORT = 9092
_POLL_S = 0.5


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("broker", help="Run Kafka on this machine until Ctrl-C.")(run)


def run(
    port: Annotated[
        int | None,
        option("--port -p", "Port for clients. 0 picks any free port. Default: 9092 if it is free.", min=0, max=65535),
    ] = None,
    data_dir: Annotated[
        Path | None,
        option("--data-dir", "Keep the data in this folder. Default: a temporary folder that is removed on exit."),
    ] = None,
    as_json: Json = False,
    nodes: Annotated[
        int,
        option(
            "--nodes",
            "Number of brokers, on consecutive ports. With 3, topics have 3 replicas and survive one failure.",
            min=1,
            max=9,
        ),
    ] = 1,
) -> None:
    """Starts the broker, prints its address, and waits for Ctrl-C, SIGTERM, SIGHUP or the broker's exit."""
    from totalorder.local.broker import LocalBroker, is_port_free

    if port is None and all(is_port_free(_USUAL_PORT + index) for index in range(nodes)):
        port = _USUAL_PORT
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    on_hangup(signal.default_int_handler)
    try:
        if nodes > 1:
            _run_cluster(nodes, port or None, data_dir, as_json=as_json)
        with closing(LocalBroker(port=port or None, data_dir=data_dir)) as broker:
            with nullcontext() if as_json else notice_if_slow("starting Kafka…"):
                broker.start()
            logs, lines = {"log": str(broker.log_path)}, [f"  log  {broker.log_path}"]
            _announce(broker.bootstrap_servers, broker.data_dir, logs, lines, as_json=as_json)
            broker.wait()
            raise BrokerUnavailable(f"The broker exited unexpectedly; the end of its log:\n{broker.log_tail()}")
    except KeyboardInterrupt:
        if not as_json:
            print("Stopped.")


def _run_cluster(count: int, port: int | None, data_dir: Path | None, *, as_json: bool) -> NoReturn:
    """Runs a cluster until it loses its majority. The user may kill single nodes to try failover."""
    from totalorder.local.cluster import LocalCluster

    with closing(LocalCluster(count, port=port, data_dir=data_dir)) as cluster:
        with nullcontext() if as_json else notice_if_slow("starting Kafka…"):
            cluster.start()
        running = dict(enumerate(cluster.nodes, 1))
        nodes = [
            {"id": number, "address": node.bootstrap_servers, "pid": node.pid, "log": str(node.log_path)}
            for number, node in running.items()
        ]
        logs = {"log": nodes[0]["log"], "nodes": nodes}
        lines = [f"  node {node['id']}  pid {node['pid']}  log {node['log']}" for node in nodes]
        _announce(cluster.bootstrap_servers, cluster.data_dir, logs, lines, as_json=as_json)
        while True:
            time.sleep(_POLL_S)
            for number in [number for number, node in running.items() if not node.running]:
                node = running.pop(number)
                if len(running) <= count // 2:
                    raise BrokerUnavailable(
                        f"The cluster lost its majority when node {number} exited; the end of its log:\n"
                        f"{node.log_tail()}"
                    )
                print(f"Node {number} exited. The other {len(running)} continue.", file=sys.stderr, flush=True)


def _announce(servers: str, data_dir: Path, logs: Mapping[str, object], lines: list[str], *, as_json: bool) -> None:
    """Prints where Kafka is. `logs` and `lines` describe the log files, for JSON and as text."""
    if as_json:
        print(json.dumps({"bootstrap_servers": servers, "data_dir": str(data_dir), **logs}), flush=True)
    else:
        print(f"Kafka listens on {servers}", f"  data {data_dir}", *lines, "Ctrl-C stops it.", sep="\n", flush=True)
