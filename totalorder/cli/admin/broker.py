"""`totalorder broker`: runs a local Kafka broker in the foreground."""

import json
import signal
from contextlib import closing, nullcontext
from pathlib import Path
from types import FrameType
from typing import Annotated

import typer

from totalorder.cli.options import Json, on_hangup, said_if_long
from totalorder.errors import BrokerUnavailable

_USUAL_PORT = 9092


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("broker", help="Run a single-node Kafka on this machine until Ctrl-C.")(run)


def run(
    port: Annotated[
        int | None,
        typer.Option(
            "--port",
            "-p",
            min=0,
            max=65535,
            help="Port for clients. 0 picks any free port. Default: 9092 if it is free.",
        ),
    ] = None,
    data_dir: Annotated[
        Path | None,
        typer.Option(
            "--data-dir", help="Keep the data in this folder. Default: a temporary folder that is removed on exit."
        ),
    ] = None,
    as_json: Json = False,
) -> None:
    """Starts the broker, prints its address, and waits for Ctrl-C, SIGTERM, SIGHUP or the broker's exit."""
    from totalorder.broker import LocalBroker, is_port_free
    from totalorder.user_input import user_path

    data_dir = None if data_dir is None else user_path(data_dir)
    if port is None and is_port_free(_USUAL_PORT):
        port = _USUAL_PORT
    signal.signal(signal.SIGTERM, _interrupt)
    on_hangup(_interrupt)
    try:
        with closing(LocalBroker(port=port or None, data_dir=data_dir)) as broker:
            with nullcontext() if as_json else said_if_long("starting Kafka…"):
                broker.start()
            _announce(broker.bootstrap_servers, broker.data_dir, broker.log_path, as_json=as_json)
            broker.wait()
            raise BrokerUnavailable(f"The broker exited unexpectedly; the end of its log:\n{broker.log_tail()}")
    except KeyboardInterrupt:
        if not as_json:
            print("Stopped.")


def _interrupt(_number: int, _frame: FrameType | None) -> None:
    raise KeyboardInterrupt


def _announce(bootstrap_servers: str, data_dir: Path, log: Path, *, as_json: bool) -> None:
    if as_json:
        print(
            json.dumps({"bootstrap_servers": bootstrap_servers, "data_dir": str(data_dir), "log": str(log)}), flush=True
        )
        return
    print(f"Kafka listens on {bootstrap_servers}\n  data {data_dir}\n  log  {log}\nCtrl-C stops it.", flush=True)
