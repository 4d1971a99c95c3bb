"""The roles of the demo's processes. processes.py starts them with `python -m totalorder.demo.worker ROLE`.

Standard input carries JSON lines: first the role's parameters, then commands. End of file means that the demo has
exited, so this process exits too. Standard output carries JSON status lines. Anything printed goes to the log.
"""

import json
import sys
import time
from collections.abc import Callable
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import Any

from totalorder.demo.journal import Journal, event_number, read_journal
from totalorder.demo.proof import prove
from totalorder.demo.scenario import partitions
from totalorder.local.link import Link

_POLL_S = 0.2
_FLUSH_TIMEOUT_S = 60.0
_GRANT_TIMEOUT_S = 230.0
_ACK_EVERY = 100
# Subscribers by stamps wait for a batch anyway, so they save CPU with fewer and larger fetches.
_FETCH_MIN_BYTES = 16_384
_FETCH_MAX_WAIT_MS = 100
_LINGER_MS = 10


class _Delivery:
    """The journal and progress reports of one subscriber of either kind."""

    def __init__(self, demo: Link, journal: Journal) -> None:
        self._demo = demo
        self._journal = journal
        self._partition = {source: index for index, source in enumerate(partitions())}
        self._airport = {airport: index for index, airport in enumerate(demo.spec["all_airports"])}
        self._seen = set(read_journal(Path(demo.spec["journal"]))["event"].tolist())
        self._last = b""

    def take(
        self, *, source: tuple[str, int], offset: int, airport: str, value: bytes, g: int = 0, again: bool = False
    ) -> None:
        """Records a delivered event."""
        event = event_number(self._partition[source], offset)
        at_ms = time.time_ns() // 1_000_000
        self._journal.add(event=event, topic=self._airport[airport], g=g, at_ms=at_ms, again=again)
        self._seen.add(event)
        self._last = value

    def show(self, *, now: bool = False) -> None:
        """Reports progress to the demo."""
        if now:
            self._demo.report(**self._status())
        else:
            self._demo.report_throttled(self._status)

    def _status(self) -> dict[str, object]:
        return {"count": len(self._seen), "last": self._last.decode()}


def produce(demo: Link) -> None:
    """Publishes its carriers' events on schedule. It is an ordinary Kafka producer that knows nothing of totalorder."""
    rows = [json.loads(line) for line in Path(demo.spec["events"]).read_text(encoding="utf-8").splitlines()]
    with closing(_Publisher(demo)) as publisher:
        demo.report(ready=True)
        demo.await_order()
        while rows and rows[0][0] < 0:
            publisher.send(*rows.pop(0)[1:])
        start = demo.await_order()["start"]
        for due_s, *event in rows:
            if (left_s := start + due_s - time.time()) > 0:
                time.sleep(left_s)
            publisher.send(*event)
    demo.report(count=publisher.acknowledged, done=True)
    demo.await_order()


class _Publisher:
    """Sends events and records those that Kafka acknowledges. Raises SystemExit at the end if any is missing."""

    def __init__(self, demo: Link) -> None:
        from totalorder.kafka.kafka_python.clients import producer

        self.acknowledged = 0
        self._demo = demo
        self._client = producer(demo.spec["bootstrap_servers"], linger_ms=_LINGER_MS)
        self._journal = Journal(Path(demo.spec["journal"]))
        self._partition = {source: index for index, source in enumerate(partitions())}
        self._sent = 0
        self._failed: list[BaseException] = []

    def close(self) -> None:
        """Waits for the acknowledgements."""
        self._client.flush(timeout=_FLUSH_TIMEOUT_S)
        self._client.close()
        self._journal.close()
        if self.acknowledged != self._sent:
            lost = self._sent - self.acknowledged
            raise SystemExit(f"{lost} of {self._sent} events were not acknowledged: {self._failed[:1]}")

    def send(self, kafka_topic: str, airport: int, key: str, time_ms: int, value: str) -> None:
        """Publishes one event, with the event's time as the record timestamp."""
        future = self._client.send(kafka_topic, key=key.encode(), value=value.encode(), timestamp_ms=time_ms)
        self._sent += 1
        future.add_callback(partial(self._acknowledge, airport, time.time_ns() // 1_000_000))
        future.add_errback(self._failed.append)
        self._demo.report_throttled(lambda: {"count": self.acknowledged})

    def _acknowledge(self, airport: int, sent_ms: int, where: Any) -> None:
        """Called in the client's thread, one at a time."""
        event = event_number(self._partition[where.topic, where.partition], where.offset)
        self._journal.add(event=event, topic=airport, g=0, at_ms=sent_ms)
        self.acknowledged += 1


def board(demo: Link, *, live: bool = False) -> None:
    """Runs a totalorder subscriber. It acknowledges events after they are written to its journal."""
    from totalorder import Subscriber

    spec = demo.spec
    fetching = {"fetch.min.bytes": str(_FETCH_MIN_BYTES), "fetch.max.wait.ms": str(_FETCH_MAX_WAIT_MS)}
    with (
        Journal(Path(spec["journal"])) as journal,
        Subscriber(
            spec["airports"],
            id=spec["id"],
            domain=spec["domain"],
            bootstrap_servers=spec["bootstrap_servers"],
            start_timeout_s=_GRANT_TIMEOUT_S,
            kafka={} if live else fetching,
            live=live,
        ) as subscriber,
    ):
        delivery = _Delivery(demo, journal)
        demo.report(ready=True)
        while not (order := demo.order()).get("stop"):
            if "airports" in order:
                subscriber.subscribe(order["airports"])
                demo.report(changed=True)
            batch = subscriber.poll_batch(_ACK_EVERY, _POLL_S)
            for event in batch:
                delivery.take(
                    source=(event.kafka_topic, event.partition),
                    offset=event.offset,
                    airport=event.topic,
                    value=event.value or b"",
                    g=0 if live else event.g,
                    again=event.tag is not None,
                )
            if batch:
                journal.flush()
                subscriber.ack(batch)
            delivery.show()
        delivery.show(now=True)


def plain(demo: Link) -> None:
    """Runs a plain Kafka consumer in a poll loop, which selects its airports by key."""
    from kafka import KafkaConsumer, TopicPartition

    spec = demo.spec
    consumer = KafkaConsumer(
        bootstrap_servers=spec["bootstrap_servers"],
        auto_offset_reset="earliest",
        group_id=None,
        enable_auto_commit=False,
    )
    airports = set(spec["airports"])
    consumer.assign([TopicPartition(*source) for source in partitions() if source[0] in spec["kafka_topics"]])
    with Journal(Path(spec["journal"])) as journal:
        delivery = _Delivery(demo, journal)
        demo.report(ready=True)
        while not demo.order().get("stop"):
            for records in consumer.poll(timeout_ms=int(_POLL_S * 1000)).values():
                for record in records:
                    airport = record.key.decode()
                    if airport in airports:
                        delivery.take(
                            source=(record.topic, record.partition),
                            offset=record.offset,
                            airport=airport,
                            value=record.value,
                        )
            delivery.show()
        delivery.show(now=True)
    consumer.close()


ROLES: dict[str, Callable[[Link], None]] = {
    "produce": produce,
    "board": board,
    "live": partial(board, live=True),
    "plain": plain,
    "prove": prove,
}

if __name__ == "__main__":
    ROLES[sys.argv[1]](Link())
