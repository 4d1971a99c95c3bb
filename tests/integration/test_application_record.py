"""The `deliveries` table agrees with the logs that handlers wrote themselves, row by row.

Four live services run on a real broker, through a parked event, an outage of the job, and kill -9. The real lineage job
then writes the tables once.
"""

import json
import sqlite3
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, closing
from itertools import pairwise

import pytest
from deltalake import DeltaTable
from harness import logging_service
from harness.lineage_kafka import stored
from harness.logging_service import ATTEMPTS, FIRST, KINDS, SECOND
from harness.thread_sequencer import ThreadSequencer
from sim.audits import DuckAuditor, ask_all
from waiting import wait_until

from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.sinks.runner import Lineage
from totalorder.sinks.schema import TABLES
from totalorder.sinks.settings import LineageSettings

pytestmark = [pytest.mark.broker, pytest.mark.spark, pytest.mark.timeout(900)]
BOUND_S = 240
KEYS = 3
DELIVERY_AUDITS = ("published", "subscribed", "gaps", "duplicates", "pairwise-order", "common-order")
RESULTS = {
    "fail": ("parked", ATTEMPTS, "ValueError"),
    "fail once": ("acknowledged", 2, "TimeoutError"),
    "hang": ("acknowledged", 1, None),
    "nothing": ("acknowledged", 1, None),
}
"""The outcome, attempts and error of each kind of event."""


class Shop:
    """The services, and the events that were published for them."""

    def __init__(self, stack, producer, folder, **options):
        self._stack, self._producer, self.folder, self._options = stack, producer, folder, options
        self.events, self._processes = {}, []

    def publish(self, *kinds):
        """Publish one event of each of these kinds. The filter passes the unusual ones and the last."""
        for at, does in enumerate(kinds, 1):
            number = len(self.events)
            fields = {
                "number": number,
                "does": does,
                "wanted": does != "nothing" or at == len(kinds) or number % 4 == 0,
            }
            key = number % KEYS
            sent = self._producer.send(
                self._options["topics"][0], key=b"%d" % key, value=json.dumps(fields).encode(), partition=key % 2
            ).get(BOUND_S)
            self.events[sent.partition, sent.offset] = fields

    def start(self, nonce):
        for kind in KINDS:
            task = json.dumps({"kind": kind, "nonce": nonce, "folder": str(self.folder), **self._options})
            process = self._stack.enter_context(
                subprocess.Popen([sys.executable, "-P", logging_service.__file__, task])
            )
            self._stack.callback(process.kill)
            self._processes.append(process)

    def end(self, how):
        """End the services, and return their exit codes."""
        processes, self._processes = self._processes, []
        for process in processes:
            how(process)
        return [process.wait(BOUND_S) for process in processes]

    def log(self, kind):
        path = self.folder / f"{kind}.log"
        return [json.loads(line) for line in path.read_text().split("\n")[:-1]] if path.exists() else []

    def await_handlers(self):
        """Wait until each service has started the last attempt at every event that it wants."""

        def is_done(kind):
            calls = Counter(line["number"] for line in self.log(kind))
            due = (event for event in self.events.values() if event["wanted"] or kind != "filtered")
            return all(calls[event["number"]] >= RESULTS[event["does"]][1] for event in due)

        def are_done():
            assert [process.poll() for process in self._processes] == [None] * len(KINDS)
            return all(map(is_done, KINDS))

        wait_until(are_done, "the handlers have the events", bound_s=BOUND_S)


def serve(shop, sequencer):
    ordinary, unusual = ["nothing"] * 12, ["fail", "nothing", "fail once", "nothing"]
    shop.publish(*ordinary)
    shop.start(FIRST)
    shop.await_handlers()
    shop.publish(*unusual, *ordinary)
    shop.await_handlers()

    sequencer.stamping.clear()
    shop.publish(*ordinary)
    shop.await_handlers()
    shop.publish("hang")
    shop.await_handlers()
    shop.end(subprocess.Popen.kill)

    sequencer.stamping.set()
    shop.start(SECOND)
    shop.publish(*unusual, *ordinary)
    shop.await_handlers()
    sequencer.stamping.clear()
    shop.publish(*ordinary)
    shop.await_handlers()
    sequencer.stamping.set()
    wait_until(lambda: not sequencer.has_unstamped, "the events are stamped", bound_s=BOUND_S)
    assert shop.end(subprocess.Popen.terminate) == [0] * len(KINDS)


def check_row(row, event, log, kind):
    """Check one row against the handler's log. Returns the line of its first attempt, if the handler got the event."""
    calls = [line for line in log if line["number"] == event["number"]]
    own = [line for line in calls if line["nonce"] == row["nonce"]]
    is_filtered = kind == "filtered" and not event["wanted"]
    if row["inferred"]:
        assert (row["nonce"], row["outcome"], row["attempts"], row["tag"], own) == (SECOND, None, None, None, [])
        assert calls or is_filtered
        return None
    if is_filtered:
        assert (row["outcome"], row["attempts"], calls) == ("filtered", 0, [])
        return None

    assert (row["outcome"], row["attempts"], row["error"]) == RESULTS[event["does"]]
    assert (row["attempts"], row["tag"]) == (len(own), own[0]["tag"])
    return own[0] | {"row_ms": row["delivered_time"].timestamp() * 1000}


def check_times(lines, kind):
    """Each event was delivered after the handler that it had to wait for had started, and before its own did."""
    for line in lines:
        assert line["row_ms"] <= line["time_ms"], line
    for key in range(KEYS):
        in_turn = [line for line in lines if kind != "concurrent" or line["number"] % KEYS == key]
        for earlier, line in pairwise(in_turn):
            assert earlier["time_ms"] <= line["row_ms"], line


def check_service(kind, rows, shop):
    log, events = shop.log(kind), shop.events
    for nonce in (FIRST, SECOND):
        own = sorted((row for row in rows if row["nonce"] == nonce), key=lambda row: row["delivery_index"])
        lines = [line for row in own if (line := check_row(row, events[row["partition"], row["offset"]], log, kind))]
        check_times(lines, kind)

        # The rows have the handler's order. Only the end of the killed process's log may lack them.
        sequences = sorted({line["sequence"] for line in log if line["nonce"] == nonce})
        assert [line["sequence"] for line in lines] == (sequences[: len(lines)] if nonce == FIRST else sequences)

    assert {(row["partition"], row["offset"]) for row in rows} == events.keys()
    assert {row["outcome"] for row in rows} >= {"acknowledged", "parked"}
    assert any(row["before_grant"] for row in rows)
    assert any(row["tag"] == "redelivered" for row in rows)


@pytest.mark.long
def test_deliveries_agree_with_the_handlers_own_logs(broker, new_topic, unique_name, spark, tmp_path):
    topic, dead_letters = new_topic("orders", partitions=2), new_topic("parked", cleanup_policy="compact")
    where = {"domain": unique_name("record"), "bootstrap_servers": broker.bootstrap_servers}
    sequencer = ThreadSequencer(broker.bootstrap_servers, where["domain"], [topic])
    sequencer.publishes_cuts = True
    with sequencer, kafka_clients.producer(broker.bootstrap_servers) as producer, ExitStack() as stack:
        options = {"topics": [topic], "dead_letters": dead_letters, "start_timeout_s": BOUND_S, **where}
        serve(shop := Shop(stack, producer, tmp_path, **options), sequencer)

    settings = LineageSettings(tables=str(tmp_path / "tables"), **where)
    with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
    rows = stored(settings.root, "deliveries")
    for kind in KINDS:
        check_service(kind, [row for row in rows if row["subscriber"] == kind], shop)

    once = [row for row in rows if row["subscriber"] == "exactly-once"]
    with closing(sqlite3.connect(tmp_path / "effects.db")) as connection:
        effects = Counter(number for (number,) in connection.execute("SELECT number FROM effects"))
    assert effects == Counter(event["number"] for event in shop.events.values() if event["does"] != "fail")
    assert max(Counter(row["g"] for row in once if not row["inferred"]).values()) == 1
    assert sum(row["inferred"] for row in once) >= 12

    with DuckAuditor({name: DeltaTable(f"{settings.root}/{name}").to_pyarrow_table() for name in TABLES}) as auditor:
        assert {result.audit.name: result.verdict for result in ask_all(auditor, DELIVERY_AUDITS)} == dict.fromkeys(
            DELIVERY_AUDITS, "holds"
        )
