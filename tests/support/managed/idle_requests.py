"""Counts the requests of an idle domain's processes. Its arguments are passed to `totalorder sequence`.

Run it as `PYTHONPATH=tests/support python -m managed.idle_requests`. The broker advertises a proxy, which counts each
request by its client id and type.
"""

import contextlib
import selectors
import socket
import socketserver
import struct
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from pathlib import Path

from totalorder import Subscriber
from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import HOST, LocalBroker

SETTLE_S, COUNT_S = 15, 30
TYPES = {0: "Produce", 1: "Fetch", 2: "ListOffsets", 3: "Metadata", 32: "DescribeConfigs"}
COUNTS = Counter()


class Forward(socketserver.BaseRequestHandler):
    def handle(self):
        client = self.request
        with (
            contextlib.suppress(OSError),
            socket.create_connection((HOST, self.server.broker.port)) as broker,
            selectors.DefaultSelector() as selector,
        ):
            for each in (client, broker):
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(each, selectors.EVENT_READ)
            while True:
                if selector.select()[0][0].fileobj is broker:
                    if not (data := broker.recv(1 << 16)):
                        return
                    client.sendall(data)
                    continue
                if len(head := client.recv(14, socket.MSG_WAITALL)) < 14:
                    return
                size, key, _, _, name_bytes = struct.unpack(">ihhih", head)
                rest = client.recv(size - 10, socket.MSG_WAITALL)
                COUNTS[rest[:name_bytes].decode(), TYPES.get(key, key)] += 1
                broker.sendall(head + rest)


class CountedBroker(LocalBroker):
    proxy = ""

    def _own_settings(self):
        return super()._own_settings() | {"advertised.listeners": f"PLAINTEXT://{self.proxy}"}


def start(stack, name, ready, *words):
    """Starts a command with `name` as its client id, and waits until it logs `ready`."""
    command = [Path(sys.executable).with_name("totalorder"), *words, f"--kafka=client.id={name}"]
    process = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT))
    stack.callback(process.terminate)
    lines = []
    while ready not in (line := process.stdout.readline()):
        assert line, b"".join(lines)
        lines.append(line)
    threading.Thread(target=process.stdout.read, daemon=True).start()


def subscribe(servers, name, started, stopping, **options):
    options |= {"id": name, "domain": "totalorder", "bootstrap_servers": servers, "kafka": {"client.id": name}}
    with Subscriber(["orders"], start_timeout_s=600, **options) as subscriber:
        started.release()
        while not stopping.is_set():
            subscriber.poll(5)


def main():
    with contextlib.ExitStack() as stack:
        proxy = stack.enter_context(socketserver.ThreadingTCPServer((HOST, 0), Forward))
        broker, proxy.daemon_threads = CountedBroker(start_timeout_s=300), True
        servers = broker.proxy = f"{HOST}:{proxy.server_address[1]}"
        proxy.broker = broker
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        stack.callback(proxy.shutdown)
        stack.enter_context(broker)
        with clients.admin(servers, connect_timeout_s=120) as admin:
            admin.create_topics({"orders": {"num_partitions": 3}}, wait_for_metadata=True)
        state = stack.enter_context(tempfile.TemporaryDirectory())
        job = ("sequence", "-b", servers, "--topics=orders", f"--checkpoint-dir={state}", *sys.argv[1:])
        start(stack, "job", b"sequencer ready", *job)
        start(stack, "standby", b"sampler ready", "sample", "-b", servers)
        started, stopping = threading.Semaphore(0), threading.Event()
        kinds = {
            f"{client}{'-live' * live}": {"client": client, "live": live}
            for client in ("kafka-python", "confluent")
            for live in (False, True)
        }
        for name, options in kinds.items():
            thread = threading.Thread(target=subscribe, args=(servers, name, started, stopping), kwargs=options)
            thread.start()
            stack.callback(thread.join)
        stack.callback(stopping.set)
        assert all(started.acquire(timeout=600) for _ in kinds)
        time.sleep(SETTLE_S)
        before = COUNTS.copy()
        time.sleep(COUNT_S)
        for (name, kind), count in sorted((COUNTS.copy() - before).items(), key=str):
            print(f"{name:20} {kind:<16} {count / COUNT_S:6.1f} requests/s", flush=True)  # noqa: T201


if __name__ == "__main__":
    main()
