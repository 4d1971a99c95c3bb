"""The phases of `totalorder demo --relay`."""

import re
import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from rich.console import Console
from rich.text import Text

from totalorder.demo.flights import Event as Flight, load_events
from totalorder.demo.relay.clients import INTERESTS, TOPICS, Client, Record
from totalorder.demo.relay.verdict import Verdict, compare
from totalorder.demo.scenario import DOMAIN, KAFKA_TOPICS, kafka_topic_of
from totalorder.demo.screen import Screen
from totalorder.demo.sequencer import create_topics, start_sequencer
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Process, Processes
from totalorder.relay.client.status import fetch_status
from totalorder.subscriber import Event, Position, Reader

RELAYS = 4
_TIMEOUT_S = 300.0
_STALL_S = 60.0
_BROWSER_S = 30.0
_FIRST_EVENTS = 10
_LOOPBACK = "127.0.0.1:0"


@dataclass(frozen=True)
class _Relay:
    number: int
    process: Process
    url: str

    def status(self) -> dict[str, Any]:
        return fetch_status(self.url)


def run_demo(*, events: int, publish_s: float, console: Console) -> Verdict:
    """Run the demo and show its progress. All processes and files are removed when this returns or raises.

    Raises:
        Error: A process or a client failed, or a phase timed out.
    """
    flights = load_events(events)
    title = f"{len(flights):,} departures and arrivals of New York's flights in {publish_s:.0f} s, via {RELAYS} relays"
    with Screen(console, title) as screen, ExitStack() as stack:
        screen.phase("broker", "Kafka, one node")
        servers = stack.enter_context(LocalBroker()).bootstrap_servers
        run = _Run(stack, screen, console, servers, flights)
        run.start_sequencer()
        run.start_relays()
        run.start_clients()
        run.invite_browser()
        run.publish(publish_s)
        verdict = run.compare()
        screen.phase("stopping", "all processes")
    return verdict


class _Run:
    """The phases, in the order in which they run."""

    def __init__(self, stack: ExitStack, screen: Screen, console: Console, servers: str, flights: list[Flight]) -> None:
        self._stack, self._screen, self._console, self._servers = stack, screen, console, servers
        self._flights = flights
        self._topic_of = kafka_topic_of({flight.airport for flight in flights})
        self._processes = stack.enter_context(Processes())
        self._producer = stack.enter_context(kafka_clients.producer(servers, linger_ms=10))
        self._common = ["--domain", DOMAIN, "--bootstrap-servers", servers, "--topics", ",".join(TOPICS)]
        self._sent: list[Any] = []
        self._relays: list[_Relay] = []
        self._clients: list[Client] = []

    def start_sequencer(self) -> None:
        """Create the topics and run `totalorder sequence`."""
        self._screen.phase("sequencer", "Spark")
        create_topics(self._servers, KAFKA_TOPICS)
        start_sequencer(self._processes, self._servers, DOMAIN, TOPICS)

    def start_relays(self) -> None:
        """Run `totalorder relay` several times. All but the first join the first."""
        self._screen.phase("relays", f"{RELAYS} relays in one mesh")
        self._add_relays([1], [])
        self._add_relays(list(range(2, RELAYS + 1)), ["--join", self._relays[0].status()["mesh"]["address"]])
        self._wait(lambda: all(len(x.status()["mesh"]["peers"]) == RELAYS - 1 for x in self._relays), "Joining")

    def _add_relays(self, numbers: list[int], join: list[str]) -> None:
        arguments = [*self._common, "--listen", _LOOPBACK, "--peer-listen", _LOOPBACK, *join]
        started = [self._processes.start_command(f"relay-{number}", "relay", *arguments) for number in numbers]
        self._wait(lambda: all(map(_url_of, started)), "Starting the relays")
        self._relays += [_Relay(number, each, _url_of(each)) for number, each in zip(numbers, started, strict=True)]

    def start_clients(self) -> None:
        """Connect the clients, each to a random relay, and wait for the first events, which take Spark some seconds."""
        self._screen.phase("clients", f"{len(INTERESTS)} Python clients with different topics and filters")
        self._start = Position.parse(self._relays[0].status()["position"]).at(0)
        urls = [relay.url for relay in self._relays]
        self._clients = [self._stack.enter_context(Client(interest, urls, self._start)) for interest in INTERESTS]
        self._send_through(_FIRST_EVENTS)
        self._wait(
            lambda: all(client.relays for client in self._clients) and len(self._clients[0].records) >= _FIRST_EVENTS,
            "Delivering the first events",
        )
        self._victim = max(self._relays, key=lambda x: sum(client.relays[-1] == x.url for client in self._clients))

    def invite_browser(self) -> None:
        """Print the address of a page that reads from the relay that will be killed. On a terminal, wait for it."""
        self._screen.phase("page", "its address is above")
        others = [relay.url for relay in self._relays if relay is not self._victim]
        query = urlencode({"relay": [self._victim.url, others[0]], "start": "earliest"}, doseq=True, safe=":/")
        self._console.print(f"\nOpen this page. It reads from relay {self._victim.number} until that is killed:")
        self._console.print(Text(f"{others[0]}/?{query}\n", style="cyan"), soft_wrap=True)
        if self._console.is_terminal:
            self._screen.note(f"waiting up to {_BROWSER_S:g} s for a browser")
            own, end = self._victim.status()["clients"]["connected"], time.monotonic() + _BROWSER_S
            self._wait(lambda: time.monotonic() > end or self._victim.status()["clients"]["connected"] > own, "Waiting")

    def publish(self, seconds: float) -> None:
        """Publish at a steady rate, and kill a relay halfway."""
        total = len(self._flights)
        self._screen.phase("publishing")
        self._publish_through(total // 2, seconds / 2)
        status = self._victim.status()
        roots = sum(tree.get("root") == status["mesh"]["id"] for tree in status["trees"].values())
        self._processes.crash(self._victim.process)
        self._screen.phase(
            "kill -9",
            f"relay {self._victim.number}, which had {status['clients']['connected']} clients and was the root of "
            f"{roots} of the {len(TOPICS)} topics",
        )
        self._screen.phase("publishing")
        self._publish_through(total, seconds / 2)
        self._producer.flush(_STALL_S)

    def _publish_through(self, count: int, seconds: float) -> None:
        first, start, total = len(self._sent), time.monotonic(), len(self._flights)
        while len(self._sent) < count:
            time.sleep(0.02)
            self._send_through(min(count, first + int((count - first) * (time.monotonic() - start) / seconds)))
            self._processes.check()
            received = sum(len(client.records) for client in self._clients)
            self._screen.note(
                f"{len(self._sent):,} of {total:,} events, {received:,} deliveries", (len(self._sent), total)
            )

    def _send_through(self, count: int) -> None:
        for flight in self._flights[len(self._sent) : count]:
            topic = self._topic_of[flight.airport]
            self._sent.append(self._producer.send(topic, key=flight.airport.encode(), value=flight.to_json()))

    def compare(self) -> Verdict:
        """Read the order from Kafka, let the clients reach its end, and compare. A stall shows as missing events."""
        self._screen.phase("comparing", "each client with a Reader on Kafka")
        published = {(each.topic, each.partition, each.offset) for each in (sent.get(_STALL_S) for sent in self._sent)}
        order: list[Record] = []
        reader: Reader[Event]
        with Reader(TOPICS, domain=DOMAIN, bootstrap_servers=self._servers, start=self._start) as reader:
            while len(order) < len(published) and (batch := reader.poll_batch(10_000, _STALL_S)):
                order += map(Record.of, batch)
        last, end = order[-1].g if order else 0, time.monotonic() + _STALL_S
        self._wait(lambda: time.monotonic() > end or all(x.frontier >= last for x in self._clients), "Catching up")
        numbers = {relay.url: relay.number for relay in self._relays}
        return Verdict(
            published=len(published),
            ordered=len(published & {(each.topic, each.partition, each.offset) for each in order}),
            killed=self._victim.number,
            clients=[compare(x.interest, x.records, order, [numbers[url] for url in x.relays]) for x in self._clients],
        )

    def _wait(self, done: Callable[[], bool], what: str) -> None:
        def check_clients() -> None:
            for client in self._clients:
                client.check()

        self._processes.until(done, what=what, timeout_s=_TIMEOUT_S, tick=check_clients)


def _url_of(relay: Process) -> str:
    found = re.search(r"^Serving .* at (http://\S+)/ ", relay.log_text(), re.MULTILINE)
    return found[1] if found else ""
