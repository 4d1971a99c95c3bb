"""Publishes with Kafka's Java producer, which sends all of a broker's partitions in one request."""

import contextlib
import os
import select
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from importlib.resources import files
from subprocess import PIPE, Popen

import numpy as np

from totalorder.bench.harness.lifecycle import Check, Resource, wait_until
from totalorder.bench.harness.load import VALUE_BYTES
from totalorder.errors import Error
from totalorder.local.jars import jar_paths, spark_home
from totalorder.local.java import SHORT_RUN, find_java

VALUE = np.dtype({"names": ["sent_s", "number"], "formats": ["<f8", "<u8"], "itemsize": VALUE_BYTES})
"""The start of a value. A producer numbers its events from 0, and gives each a different send time."""
_INDEXED_EVENTS, _PRIMING_RATE = 20, 2_000
_TICK_S, _SPARE_S = 0.2, 180.0
_SLOWEST_RATE = 1_000
_UNIQUE = 2**62
"""With this many keys, each event has its own."""


@dataclass(frozen=True, kw_only=True)
class Published:
    """The number of events, the rate that was reached, and the median time until the broker acknowledged one."""

    events: int
    events_per_s: float
    acknowledged_s: float


class JavaProducer(Resource):
    """A producer process with default settings, which lives for a `with` block.

    `batched=False` gives each Kafka batch about one record, as many producers with low rates would.
    """

    def __init__(
        self, servers: str, compression: str = "none", *, batched: bool = True, linger_ms: int | None = None
    ) -> None:
        self._settings = [f"bootstrap.servers={servers}", f"compression.type={compression}"]
        self._settings += [] if batched else ["batch.size=1"]
        self._settings += [] if linger_ms is None else [f"linger.ms={linger_ms}"]
        self._events = self._rate = 0

    def _open(self, stack: ExitStack) -> None:
        jars = [path for path in jar_paths("broker") if path.name.startswith(("kafka-clients", "lz4", "slf4j-api"))]
        # A Java runtime may have no compiler, but Spark includes Janino.
        jars += [path for name in ("janino", "commons-compiler") for path in spark_home().glob(f"jars/{name}-*.jar")]
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="totalorder-bench-"))
        self._log = stack.enter_context(tempfile.TemporaryFile())  # noqa: SIM115
        command = [
            *(str(find_java().executable), "-Xmx512m", *SHORT_RUN.split(), f"-Djava.io.tmpdir={folder}"),
            *("-XX:-UsePerfData", "-cp", os.pathsep.join(map(str, jars)), "org.codehaus.janino.SimpleCompiler"),
            *(str(files("totalorder") / "data" / "BenchProducer.java"), "BenchProducer", str(VALUE_BYTES)),
            *self._settings,
        ]
        # Linux may divide CPU time by session first. In ours, the producer would use up the readers' share.
        self._process = stack.enter_context(
            Popen(command, bufsize=0, stdin=PIPE, stdout=PIPE, stderr=self._log, start_new_session=True)
        )
        stack.callback(self._process.kill)

    def prime(self, topics: Sequence[str], each: int, keys: int = _UNIQUE) -> None:
        """Publishes until every partition has an index entry. Many first entries at once would stall the broker."""
        self.start(topics, each, _PRIMING_RATE, _INDEXED_EVENTS * len(topics) * each, keys)
        self.finish()

    def start(self, topics: Sequence[str], each: int, rate: int, events: int, keys: int = _UNIQUE) -> None:
        """Starts to publish at a steady rate, in rotation over the topics and the first `each` of their partitions."""
        assert self._process.stdin is not None
        self._events, self._rate = events, rate
        with contextlib.suppress(BrokenPipeError):  # `finish` reports the cause.
            self._process.stdin.write(f"{','.join(topics)} {each} {rate} {events} {keys}\n".encode())

    def finish(self, check: Check = lambda: None) -> Published:
        """Waits until the broker has acknowledged the events, and calls `check` meanwhile. Raises Error if it fails."""
        assert self._process.stdout is not None
        what, output = f"Publishing {self._rate} events/s", [self._process.stdout]
        timeout_s = self._events / min(self._rate, _SLOWEST_RATE) + _SPARE_S
        try:
            wait_until(lambda: select.select(output, [], [], _TICK_S)[0], what, timeout_s, check=check, every_s=0)
        except Error:
            self._process.kill()  # Its late response would be taken for that of the next request.
            raise
        if not (line := self._process.stdout.readline()):
            self._log.seek(0)
            raise Error("Java's producer has exited", remedy=f"Its log:\n{self._log.read().decode(errors='replace')}")
        seconds, acknowledged_s = map(float, line.split())
        return Published(events=self._events, events_per_s=self._events / seconds, acknowledged_s=acknowledged_s)
