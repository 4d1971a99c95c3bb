"""Runs the demo: starts the broker, sequencer, subscribers and producers, and then compares the results."""

import json
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import numpy as np
from rich.console import Console

from totalorder.demo.audit import Stamps, read_grants, read_stamps
from totalorder.demo.flights import Event, load_events
from totalorder.demo.journal import read_journal
from totalorder.demo.proof import Proof
from totalorder.demo.report import Figures, Rows, expected_events, figures, timed
from totalorder.demo.scenario import (
    BOARDS,
    DOMAIN,
    KAFKA_TOPICS,
    LIVE_BOARDS,
    PLAIN_BOARDS,
    PRODUCERS,
    TRIGGER_MS,
    Board,
    kafka_topic_of,
    producer_of,
)
from totalorder.demo.screen import Screen, format_event
from totalorder.demo.sequencer import SEQUENCER_READY, create_topics, launch_sequencer, start_sampler, start_sequencer
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes, StallTimer

_GRANT_TIMEOUT_S = 240.0
_DRAIN_TIMEOUT_S = 240.0
_STALL_S = 60.0
_END_TIMEOUT_S = 60.0
_PROOF_TIMEOUT_S = 300.0
# How long to wait for surplus deliveries after every subscriber has received its expected events.
_EXTRA_S = 1.0
# Every producer must receive the start time before that time arrives.
_HEAD_START_S = 0.5
# A request to Kafka costs every process much more CPU than an event does, so the producers send in bursts.
_SEND_EVERY_S = 0.1
_FIRST_EVENTS = 50
_OURS = (*LIVE_BOARDS, *BOARDS)
_SUBSCRIBERS = f"{len(LIVE_BOARDS)} live, {len(BOARDS)} by stamps, {len(PLAIN_BOARDS)} plain consumers"
_FLAGS = ("--topic-by=key", f"--trigger-ms={TRIGGER_MS}")
_WARM_AT = 0.2
_KILL_AT = 0.3
_CHANGE_AT = 0.45
_KILL_JOB_AT = 0.6
"""When the measurement of latency starts and the incidents happen, as fractions of the publishing time."""


def run_demo(*, events: int, publish_s: float, console: Console) -> Figures:
    """Runs the demo, showing progress on `console`. All its processes have exited when this returns or raises.

    Raises totalorder.Error if a process dies or a phase times out. Delivery errors are reported in the result.
    """
    flights = load_events(events)
    with Screen(console, _title(flights, publish_s)) as screen:
        screen.phase("broker", "Kafka, one node")
        with LocalBroker() as broker, Processes("totalorder.demo.worker") as processes:
            run = _Run(publish_s, flights, screen, processes, broker.bootstrap_servers)
            run.start_sequencer()
            run.start_subscribers()
            run.warm_up()
            run.publish()
            run.await_job()
            run.drain()
            run.end()
            run.prove()
            found = run.compare()
            screen.phase("ending", "removing all processes and temporary files")
    return timed(found, screen.seconds)


def _title(events: list[Event], publish_s: float) -> str:
    first, last = (datetime.fromtimestamp(event.time_ms / 1000, UTC) for event in (events[0], events[-1]))
    days = (last - first).total_seconds() / 86_400
    return (
        f"{len(events):,} departures and arrivals of New York's flights from {first:%-d %B %Y} on: "
        f"{days:.1f} days in {publish_s:.0f} s"
    )


class _Run:
    """The phases, in the order in which they are called."""

    def __init__(
        self, publish_s: float, events: list[Event], screen: Screen, processes: Processes, bootstrap_servers: str
    ) -> None:
        self._publish_s = publish_s
        self._events = events
        self._screen = screen
        self._processes = processes
        self._bootstrap_servers = bootstrap_servers
        self._airports = sorted({event.airport for event in events}.union(*(board.ever for board in _OURS)))
        self._start_ms = events[min(_FIRST_EVENTS, len(events) - 1)].time_ms
        self._kafka_topic = kafka_topic_of(self._airports)
        self._ours: dict[str, Process] = {}
        """The boards, including the live ones."""
        self._plain: dict[str, Process] = {}
        self._producers: list[Process] = []
        self._state = {board.id: "live" if board in LIVE_BOARDS else "by stamps" for board in _OURS}

    # --- starting -----------------------------------------------------------------------------------------------------

    def start_sequencer(self) -> None:
        """Creates the topics, starts the job and a standby sampler, and waits until they are ready."""
        self._screen.phase("sequencer", "Spark, and a standby sampler")
        # The events have timestamps from 2013, so time-based retention would delete them.
        create_topics(self._bootstrap_servers, KAFKA_TOPICS, {"retention.ms": "-1"})
        self._sequencer = start_sequencer(self._processes, self._bootstrap_servers, DOMAIN, KAFKA_TOPICS, *_FLAGS)
        self._sampler = start_sampler(self._processes, self._bootstrap_servers, DOMAIN)

    def start_subscribers(self) -> None:
        """Starts the boards, their plain counterparts and the producers, and waits until all are ready."""
        self._screen.phase("subscribers", f"{_SUBSCRIBERS}, {len(PRODUCERS)} producers")
        self._ours = {board.id: self._start_board("board", board) for board in BOARDS}
        self._ours |= {board.id: self._start_board("live", board) for board in LIVE_BOARDS}
        self._plain = {board.id: self._start_board("plain", board) for board in PLAIN_BOARDS}
        self._producers = [self._start_producer(name) for name in PRODUCERS]
        self._screen.boards(self._rows)
        what = "Starting subscribers and producers"
        self._processes.until_reported(self._everyone(), "ready", what=what, timeout_s=_GRANT_TIMEOUT_S)

    def _start_board(self, role: str, board: Board) -> Process:
        return self._processes.start(
            f"{role}-{board.id}",
            role,
            id=board.id,
            domain=DOMAIN,
            bootstrap_servers=self._bootstrap_servers,
            airports=sorted(board.airports),
            all_airports=self._airports,
            kafka_topics=sorted({self._kafka_topic[airport] for airport in board.ever}),
            journal=str(self._journal(role, board.id)),
        )

    def _start_producer(self, name: str) -> Process:
        path = self._processes.folder / f"{name}.events"
        index = {airport: number for number, airport in enumerate(self._airports)}
        with path.open("w", encoding="utf-8") as file:
            for event in self._events:
                if producer_of(event) == name:
                    where = (self._kafka_topic[event.airport], index[event.airport], event.airport)
                    row = (round(self._due_s(event), 4), *where, event.time_ms, event.to_json().decode())
                    file.write(json.dumps(row) + "\n")
        return self._processes.start(
            f"producer-{name}",
            "produce",
            bootstrap_servers=self._bootstrap_servers,
            events=str(path),
            journal=str(self._journal("produce", name)),
        )

    def _due_s(self, event: Event) -> float:
        """Returns when to publish the event, in seconds after the start, or -1 for the warm-up events.

        The schedule is the flights' real time, compressed, so nights are quiet and afternoons are busy.
        """
        if event.time_ms < self._start_ms:
            return -1
        duration_ms = self._events[-1].time_ms - self._start_ms
        due_s = (event.time_ms - self._start_ms) / max(duration_ms, 1) * self._publish_s
        return due_s // _SEND_EVERY_S * _SEND_EVERY_S

    # --- running ------------------------------------------------------------------------------------------------------

    def warm_up(self) -> None:
        """Publishes a few events and waits for their delivery, because Spark's first batch takes seconds."""
        self._screen.phase("first events")
        for producer in self._producers:
            producer.send(first=True)
        first = [event for event in self._events if event.time_ms < self._start_ms]
        wanted = {board.id: sum(event.airport in board.airports for event in first) for board in _OURS}
        self._wait_for_counts(wanted)

    def publish(self) -> None:
        """Runs all producers. Meanwhile, one board is killed, another changes its airports, and the job is killed."""
        self._screen.phase("publishing")
        start = time.time() + _HEAD_START_S
        self._warm_ms = round(1000 * (start + _WARM_AT * self._publish_s))
        for producer in self._producers:
            producer.send(start=start)
        incidents: list[tuple[float, Callable[[], None]]] = [(_KILL_JOB_AT, self._kill_job)]
        incidents += [(_CHANGE_AT, partial(self._change, board)) for board in BOARDS if board.later is not None]
        incidents += [(_KILL_AT, partial(self._kill, board)) for board in BOARDS if board.killed]

        def tick() -> None:
            count = sum(_count(producer) for producer in self._producers)
            outage = "" if incidents else "; the Spark job was killed"
            self._screen.note(f"{count:,} of {len(self._events):,} events{outage}", (count, len(self._events)))
            if incidents and time.time() - start > incidents[-1][0] * self._publish_s:
                _, happen = incidents.pop()
                happen()

        self._processes.until(
            lambda: all(producer.status.get("done") for producer in self._producers) and not incidents,
            what="Publishing",
            timeout_s=2 * self._publish_s + _DRAIN_TIMEOUT_S,
            tick=tick,
        )
        self._published = np.concatenate([read_journal(self._journal("produce", name)) for name in PRODUCERS])
        self._screen.note(f"{len(self._published):,} events acknowledged by Kafka; the Spark job was killed")

    def _kill(self, board: Board) -> None:
        self._processes.crash(self._ours[board.id])
        self._ours[board.id] = self._start_board("board", board)
        self._state[board.id] = "restarted"

    def _change(self, board: Board) -> None:
        assert board.later is not None
        self._ours[board.id].send(airports=sorted(board.later))
        self._state[board.id] = "changed"

    def _kill_job(self) -> None:
        self._processes.adopt_children()
        self._job_killed_ms = time.time_ns() // 1_000_000
        self._processes.crash(self._sequencer)
        self._sequencer = launch_sequencer(
            self._processes, self._bootstrap_servers, DOMAIN, KAFKA_TOPICS, *_FLAGS, name="restarted-sequencer"
        )

    def await_job(self) -> None:
        """Waits until the restarted job is ready."""
        self._screen.phase("restart", "Spark continues from its checkpoint")
        what = "Restarting the sequencer"
        self._processes.until_logged(self._sequencer, SEQUENCER_READY, what=what, timeout_s=_GRANT_TIMEOUT_S)

    def drain(self) -> None:
        """Waits for all stamps, and then until every board has its expected number of events."""
        self._screen.phase("draining")
        # Start the auditor early, because starting Spark and creating the tables takes a while.
        self._auditor = self._processes.start(
            "auditor",
            "prove",
            domain=DOMAIN,
            bootstrap_servers=self._bootstrap_servers,
            tables=str(self._processes.folder / "lineage"),
        )
        self._processes.until(
            lambda: (
                all(self._ours[board.id].status.get("changed") for board in BOARDS if board.later is not None)
                and all(process.status.get("ready") for process in self._ours.values())
            ),
            what="Waiting for the grants of the changed and the restarted subscriber",
            timeout_s=_GRANT_TIMEOUT_S,
        )
        self._stamps = self._read_stamps()
        grants = read_grants(self._bootstrap_servers, DOMAIN)
        g = self._stamps.g_of(self._published["event"])
        self._expected = {
            id_: expected_events(grants.get(id_, ()), self._published, g, self._airports) for id_ in self._ours
        }
        self._wait_for_counts({id_: len(events) for id_, events in self._expected.items()})

    def _wait_for_counts(self, wanted: dict[str, int]) -> None:
        """Waits for the counts, or until delivery stalls. The final report shows any missing events."""
        timer = StallTimer(_STALL_S)

        def done() -> bool:
            self._screen.note(f"{sum(map(_count, self._ours.values())):,} deliveries")
            has_stalled = timer.has_stalled(sum(map(_count, (*self._ours.values(), *self._plain.values()))))
            return has_stalled or all(_count(self._ours[id_]) >= wanted[id_] for id_ in wanted)

        self._processes.until(done, what="Delivering the rest", timeout_s=_DRAIN_TIMEOUT_S)

    def _read_stamps(self) -> Stamps:
        """Returns the stamps once every event has one. Events that no board subscribes to are stamped too."""
        timer = StallTimer(_STALL_S)
        while True:
            stamps = read_stamps(self._bootstrap_servers, DOMAIN)
            if len(stamps.event) >= len(self._published) or timer.has_stalled(len(stamps.event)):
                return stamps
            time.sleep(0.5)
            self._processes.check()

    # --- ending -------------------------------------------------------------------------------------------------------

    def end(self) -> None:
        """Stops the subscribers gracefully, and the sequencer with SIGTERM."""
        self._screen.phase("stopping", f"{_SUBSCRIBERS}, the sequencer")
        time.sleep(_EXTRA_S)
        self._processes.check()
        for process in self._everyone():
            process.send(stop=True)
        self._processes.dismiss(self._everyone(), timeout_s=_END_TIMEOUT_S)
        self._sequencer.terminate()
        self._sampler.terminate()
        self._processes.dismiss([self._sequencer, self._sampler], timeout_s=_END_TIMEOUT_S)

    def prove(self) -> None:
        """Builds and audits the lineage tables, in a process that sees only the Kafka topics."""
        self._screen.phase("lineage", "stamps, grants and receipts into Delta tables")
        auditor = self._auditor
        auditor.send(begin=True)
        self._processes.until_reported([auditor], "events", what="Writing the lineage", timeout_s=_PROOF_TIMEOUT_S)
        events, deliveries = auditor.status["events"], auditor.status["deliveries"]
        self._screen.note(f"{events:,} events and {deliveries:,} deliveries in Delta tables")
        self._screen.phase("audits", "SQL on the tables alone")
        self._processes.until_reported([auditor], "audits", what="Running the audits", timeout_s=_PROOF_TIMEOUT_S)
        auditor.send(stop=True)
        self._processes.dismiss([auditor], timeout_s=_END_TIMEOUT_S)

    def compare(self) -> Figures:
        """Compares the subscribers' journals with each other and with the published events."""
        self._screen.phase("comparing", f"{len(self._ours) * (len(self._ours) - 1) // 2} pairs of subscribers")
        return figures(
            ours=self._delivered("board", BOARDS),
            live=self._delivered("live", LIVE_BOARDS),
            plain=self._delivered("plain", PLAIN_BOARDS),
            expected=self._expected,
            published=self._published,
            warm_ms=self._warm_ms,
            job_killed_ms=self._job_killed_ms,
            stamps=self._stamps,
            proof=Proof.of(self._auditor.status),
        )

    def _everyone(self) -> list[Process]:
        return [*self._ours.values(), *self._plain.values(), *self._producers]

    def _delivered(self, role: str, boards: Sequence[Board]) -> dict[str, Rows]:
        return {board.id: read_journal(self._journal(role, board.id)) for board in boards}

    def _journal(self, role: str, name: str) -> Path:
        return self._processes.folder / f"{role}-{name}.journal"

    def _rows(self) -> Iterator[Sequence[str]]:
        for board in _OURS:
            ours, plain = self._ours[board.id], self._plain.get(board.id)
            counts = f"{_count(ours):,}", "" if plain is None else f"{_count(plain):,}"
            last = format_event(ours.status.get("last", ""))
            yield board.name, str(len(board.airports)), self._state[board.id], *counts, last


def _count(process: Process) -> int:
    return int(process.status.get("count", 0))
