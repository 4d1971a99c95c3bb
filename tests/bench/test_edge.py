"""The edge benchmark's arithmetic, and one run at the smallest size."""

import json
import os
import socket

import pytest

from totalorder.bench.edge import command, nats_client
from totalorder.bench.edge.trials import longest_gap_ms
from totalorder.bench.harness.outcome import Request, Size
from totalorder.edge.demo.history import Entry


@pytest.mark.parametrize(
    ("times", "seconds"),
    [([0, 9, 11, 14, 16, 19, 21, 40], 3), ([5, 11, 15, 19, 21], 6), ([9, 12, 15, 18, 26], 8), ([9, 12], 8), ([], 10)],
)
def test_the_longest_gap_includes_gaps_that_cross_the_edges_of_the_window(times, seconds):
    streams = {"steady": [Entry("", "", time) for time in range(40)], "m": [Entry("", "", time) for time in times]}
    assert longest_gap_ms(streams, 10, 20) == 1000 * seconds


def test_counting_tcp_bytes_leaks_no_descriptors():
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.sendall(bytes(1000))
        with server.accept()[0] as peer:
            peer.recv(1000, socket.MSG_WAITALL)
            before = len(os.listdir("/proc/self/fd"))
            assert sum(nats_client.tcp_bytes()) >= 1000
            assert len(os.listdir("/proc/self/fd")) - before < 3, "a leak copies at least the three standard streams"


@pytest.mark.long
@pytest.mark.slow
def test_the_command_measures_an_edge_group_and_nats(tmp_path):
    outcome = command.run(Request(size=Size.SMOKE, out=tmp_path))
    assert not outcome.broken
    assert json.loads(json.dumps(outcome.data))
    steady = outcome.data["steady"]
    assert [(row["system"], row["deliveries"], row["missing"]) for row in steady] == [
        ("edge group", 180, 0),
        ("NATS", 180, 0),
    ]
    assert len(outcome.data["kills"]["with_ms"]) == 1
    assert len(outcome.data["memory"]["resident_mb"]) == 10
    assert all(len(row) == len(table.columns) for table in outcome.tables for row in table.rows)
