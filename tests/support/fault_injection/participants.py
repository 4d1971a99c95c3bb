"""The participants of a fault-injection run: a publisher, and subscribers and commands that restart when they exit."""

import contextlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import IO, ClassVar, Self

import torture_subscriber
from confluent_kafka import KafkaException, Producer
from fault_injection.checker import Delivered
from harness.spark_process import SequencerProcess

from totalorder.bench.harness.usage import descendants

TOPICS = ("a", "b", "c", "d")
PARTITIONS = 2
SUBSCRIBERS = {"s1": {"a", "b"}, "s2": {"b", "c"}, "s3": {"c", "d", "a"}, "s4": set(TOPICS)}
OPTIONS: dict[str, dict[str, object]] = {
    "s1": {"live": True},
    "s2": {"client": "confluent"},
    "s3": {"client": "confluent", "live": True},
}
"""Further arguments, so that both clients run both live and stamped. s4 has the defaults and all topics."""
DOMAIN = "storm"
HEALED_S = 1_200.0
"""The bound on every wait after a fault. Recovering from a kill during start-up can take minutes on a busy machine."""
OUTAGE_S = 30.0
"""The subscribers' outage timeout."""
LAST_LINES = 12
_RATE = 50
_FOLLOWS_ELECTIONS = {"topic.metadata.refresh.interval.ms": 250, "socket.timeout.ms": 3_000}
"""With its defaults, the producer would reach a new leader or partition long after the sampler has."""


class Publisher:
    """Publishes consecutively numbered events at a constant rate, with its own thread and client."""

    def __init__(self, connection: Mapping[str, str], seed: int) -> None:
        self.number = 0
        """The number of the next event."""
        self.clock_off_ms = 0
        self.partitions = dict.fromkeys(TOPICS, PARTITIONS)
        self.times: dict[int, tuple[float, float]] = {}
        """When each acknowledged event was sent, and when its acknowledgement was seen."""
        self._producer = Producer(
            {**connection, **_FOLLOWS_ELECTIONS, "message.timeout.ms": 0, "enable.idempotence": True}
        )
        self._random = random.Random(seed)
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        if failure is None:
            self.stop()
        else:  # The brokers may be down, and a flush would hold back the failure for HEALED_S.
            self._stop.set()
            self._thread.join()

    def _run(self) -> None:
        while not self._stop.wait(1 / _RATE):
            topic = self._random.choice(TOPICS)
            partition = self._random.randrange(self.partitions[topic])
            note = partial(self._note, self.number, time.monotonic())
            stamp = int(time.time() * 1_000) + self.clock_off_ms
            with contextlib.suppress(BufferError, KafkaException):
                self._producer.produce(topic, str(self.number), partition=partition, timestamp=stamp, on_delivery=note)
                self.number += 1
            self._producer.poll(0)

    def _note(self, number: int, sent_s: float, error: object, _message: object) -> None:
        if error is None:
            self.times[number] = sent_s, time.monotonic()

    def stop(self) -> None:
        """Stop publishing and flush the pending events."""
        self._stop.set()
        self._thread.join()
        assert not self._producer.flush(HEALED_S), "the broker did not accept the published events"


class Subscriber:
    """An application that is restarted whenever it exits, and the output of its processes in order."""

    def __init__(self, name: str, servers: str, folder: Path, kafka: Mapping[str, str]) -> None:
        self.name = name
        self.is_live = bool(OPTIONS.get(name, {}).get("live"))
        self.events: list[Delivered] = []
        self.ends: Counter[int] = Counter()
        """Exit codes of its processes."""
        self._path = folder / f"{name}.out"
        self._errors = folder / f"{name}.err"
        self._path.touch()
        self._read: IO[bytes] = self._path.open("rb")
        program = Path(torture_subscriber.__file__)
        arguments = {
            "topics": sorted(SUBSCRIBERS[name]),
            "id": name,
            "domain": DOMAIN,
            "bootstrap_servers": servers,
            "kafka": dict(kafka),
            "start_timeout_s": HEALED_S,
            "outage_timeout_s": OUTAGE_S,
            **OPTIONS.get(name, {}),
        }
        self._command = [sys.executable, str(program), json.dumps(arguments)]
        self._process = self._start()
        self._rest = b""
        self._is_over = False

    def _start(self) -> subprocess.Popen[bytes]:
        with self._path.open("ab") as out, self._errors.open("ab") as err:
            return subprocess.Popen(self._command, stdout=out, stderr=err)

    def look(self) -> None:
        """Read new output, and start a process if none is running."""
        if self._is_over:
            return
        gone = self._process.poll()
        self._take()
        if gone is not None:
            self.ends[gone] += 1
            assert gone in (-signal.SIGKILL, torture_subscriber.OUTAGE), self._errors.read_text()
            self._rest = b""  # a partial line: the process died before it finished the delivery
            self._cut()
            self._process = self._start()

    def _take(self) -> None:
        lines = (self._rest + self._read.read()).split(b"\n")
        self._rest = lines.pop()
        self.events += [Delivered.of(json.loads(line)) for line in lines]

    def _cut(self) -> None:
        """Remove a partial line from the end of the file."""
        size = self._read.tell()
        data = self._path.read_bytes()[:size]
        os.truncate(self._path, data.rfind(b"\n") + 1)
        self._read.seek(0, os.SEEK_END)

    def state(self) -> str:
        """Describe its progress and the last output of its processes."""
        newest = self.events[-1].number if self.events else None
        said = self._errors.read_text().splitlines()[-LAST_LINES:]
        return "\n".join([f"{self.name}: {len(self.events)} events, the last is number {newest}", *said])

    @property
    def granted(self) -> bool:
        """Whether its subscription is in force."""
        return torture_subscriber.SUBSCRIBED in self._errors.read_text()

    @property
    def pid(self) -> int:
        """The id of the current process."""
        return self._process.pid

    def end(self) -> None:
        """Stop it without a restart, and gracefully if it is subscribed."""
        self._is_over = True
        self._process.terminate()
        self.ends[self._process.wait(HEALED_S)] += 1
        self._take()

    def restart(self) -> None:
        """Stop it gracefully and start it again, as a deployment does."""
        self.end()
        self._is_over = False
        self._process = self._start()

    def close(self) -> None:
        """Stop the process."""
        self._process.kill()
        self._process.wait()
        self._read.close()


class LineageProcess(SequencerProcess):
    """`totalorder lineage` as a process of its own."""

    command = (str(Path(sys.executable).with_name("totalorder")), "lineage")


class SamplerProcess(SequencerProcess):
    """`totalorder sample` as a process of its own."""

    command = (str(Path(sys.executable).with_name("totalorder")), "sample")
    spark: ClassVar[Mapping[str, object]] = {}


class Command:
    """A totalorder command that is restarted whenever it exits."""

    def __init__(self, kind: type[SequencerProcess], settings: Mapping[str, object]) -> None:
        self._kind, self._settings = kind, settings
        self.ends: Counter[int] = Counter()
        self.said_last: list[str] = []
        """The last output of each process that has exited."""
        self._stays_down = False
        self.process = kind(**settings)

    def look(self) -> None:
        """Start a process if none is running."""
        if not self.process.running and not self._stays_down:
            code = self.process.wait()
            self.process.kill()
            lines = self.process.lines
            self.ends[code] += 1
            self.said_last.append("".join(lines[-3:]))
            assert code in (-signal.SIGKILL, 1), "".join(lines)
            assert "recover" not in self.said_last[-1], self.said_last[-1]
            self.process = self._kind(**self._settings)

    @contextlib.contextmanager
    def down(self) -> Iterator[None]:
        """Kill it, and do not restart it during the block."""
        self.kill()
        self._stays_down = True
        try:
            yield
        finally:
            self._stays_down = False

    def below(self, part: str = "") -> list[int]:
        """Return its descendant processes whose command line contains `part`."""
        return [child.pid for child in descendants(self.process.pid) if part in _command_of(child.pid)]

    @property
    def all(self) -> list[int]:
        """All its processes."""
        return [self.process.pid, *self.below()]

    def kill(self) -> None:
        """Kill all its processes, as a machine failure would."""
        self.process.kill()


def _command_of(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
    except OSError:
        return ""


def signalled(pids: list[int], number: signal.Signals) -> None:
    """Send a signal to those processes that still exist."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


@contextlib.contextmanager
def stopped(pids: list[int]) -> Iterator[None]:
    """Suspend the processes for the duration of the block."""
    signalled(pids, signal.SIGSTOP)
    try:
        yield
    finally:
        signalled(pids, signal.SIGCONT)
