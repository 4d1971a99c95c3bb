"""The script of the demo: three scenes, each followed by what the members delivered, and then the verdict."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, closing

from rich.console import Console
from rich.text import Text

from totalorder.edge.demo.check import check
from totalorder.edge.demo.cluster import MEMBER_PROGRAM, Cluster
from totalorder.edge.demo.history import Entry
from totalorder.edge.demo.topic import TopicReader
from totalorder.errors import EnvironmentProblem, Error
from totalorder.local.broker import LocalBroker
from totalorder.local.processes import Processes

MEMBERS = "ABCDEFGH"
_LEFT, _RIGHT = MEMBERS[:4], MEMBERS[4:]
_CANDIDATES = "ABE"
"""The members with an uplink. Each side of the split has one, so there are two gateways during it."""
_LOSS = 0.1
_TOPIC = "edge.hall"
_PUBLISH_GAP_S = 0.01
_DELIVERY_TIMEOUT_S = 90.0
_COLOURS = dict(zip(MEMBERS, ("cyan", "green", "blue", "magenta") * 2, strict=True))


def run_demo(*, kafka: bool = True, console: Console | None = None) -> None:
    """Runs the demo and prints it.

    Args:
        kafka: Whether to start a local broker for the gateway. Without Java the demo runs as if this were False.
        console: Where to print. The default is standard output.

    Raises:
        Error: A guarantee was violated, or a member failed.
    """
    console = console or Console(highlight=False)
    with ExitStack() as stack:
        servers = _start_broker(stack, console) if kafka else None
        console.print(f"Starting {len(MEMBERS)} members, A to H. Each is a process with its own UDP port and journal.")
        cluster = Cluster(stack.enter_context(Processes(MEMBER_PROGRAM)))
        topic = stack.enter_context(closing(TopicReader(servers, _TOPIC))) if servers else None
        demo = _Demo(console, cluster, topic)
        demo.start()
        demo.lose_packets()
        demo.split()
        demo.kill_gateway()
        verdict(console, cluster.published(), demo.streams())


def verdict(console: Console, published: Sequence[Entry], streams: Mapping[str, Sequence[Entry]]) -> None:
    """Prints the result of each check. Raises `Error` if one failed."""
    violations = check(published, streams)
    deliveries = sum(len(stream) for name, stream in streams.items() if name != "Kafka")
    records = f" and {len(streams['Kafka'])} Kafka records" if "Kafka" in streams else ""
    console.print(f"\nChecking {len(published)} events against {deliveries} deliveries{records}", style="bold")
    for guarantee, found in violations.items():
        console.print(Text.assemble(("  FAIL ", "red") if found else ("  ok   ", "green"), guarantee))
        for violation in found:
            console.print(Text(f"       {violation}"))
    if any(violations.values()):
        raise Error("Edge demo failed: a guarantee was violated", remedy="Please report this with the output above.")
    scope = "Kafka has each event once." if records else "The gateway was not tested."
    console.print(f"\nPASSED: every member delivered every event. {scope}", style="bold green")


def _start_broker(stack: ExitStack, console: Console) -> str | None:
    console.print("Starting a local Kafka broker. Only the gateway uses it.")
    try:
        return stack.enter_context(LocalBroker()).bootstrap_servers
    except EnvironmentProblem as problem:
        console.print(Text(f"{problem}\nThe demo continues without Kafka and a gateway.", "yellow"))
        return None


class _Demo:
    def __init__(self, console: Console, cluster: Cluster, topic: TopicReader | None) -> None:
        self._console, self._cluster, self._topic = console, cluster, topic
        self._uplink = {"topic": _TOPIC, "bootstrap_servers": topic.servers} if topic else None
        self._counts = Counter[str]()
        self._shown = Counter[str]()

    def start(self) -> None:
        self._cluster.start(_CANDIDATES, uplink=self._uplink)
        self._cluster.start(name for name in MEMBERS if name not in _CANDIDATES)
        self._cluster.until_connected()
        if self._until_gateways(["A"]):
            self._console.print("A, B and E have an uplink. A is elected as the gateway.")

    def lose_packets(self) -> None:
        self._scene(f"1. The network drops {_LOSS:.0%} of all packets, from now on")
        self._cluster.set_faults(loss=_LOSS)
        self._console.print("All members publish at once. B2 is the second event of B. They deliver:")
        self._show(MEMBERS, self._publish(MEMBERS), kafka=True)

    def split(self) -> None:
        self._scene("2. The network splits into A-D and E-H")
        self._cluster.set_faults(loss=_LOSS, side=_LEFT)
        self._cluster.until_connected(_LEFT, _RIGHT)
        if self._until_gateways(["A", "E"]):
            self._console.print("Both sides reach Kafka, so there are now two gateways: A and E.")
        self._console.print("Each side goes on with its own events:")
        labels = self._publish(MEMBERS)
        for side in (_LEFT, _RIGHT):
            self._show(side, [label for label in labels if label[0] in side])
        self._until_uplinked(labels)
        self._console.print("The split heals. An event whose turn has passed is tagged as late (*):")
        self._cluster.set_faults(loss=_LOSS)
        self._cluster.until_connected()
        self._show(MEMBERS, labels, kafka=True)

    def kill_gateway(self) -> None:
        has_gateway = self._until_gateways(["A"])
        self._scene(f"3. {'The gateway A' if has_gateway else 'Member A'} is killed with SIGKILL")
        labels = self._publish(MEMBERS, each=1)
        self._until_delivered(MEMBERS, labels)
        self._cluster.kill("A")
        labels += self._publish(MEMBERS[1:], each=1)
        self._console.print("The others do not wait for it:")
        self._show(MEMBERS[1:], labels)
        if self._until_gateways(["B"]):
            self._console.print("B becomes the gateway and continues from the checkpoint in Kafka:")
            self._show("", labels, kafka=True)
        self._console.print("A restarts from its journal and catches up:")
        self._cluster.start("A", uplink=self._uplink)
        self._show("A", labels)
        self._until_gateways(["A"])

    def streams(self) -> dict[str, Sequence[Entry]]:
        streams: dict[str, Sequence[Entry]] = {name: self._cluster.history(name).delivered for name in MEMBERS}
        return streams | ({"Kafka": self._topic.read()} if self._topic else {})

    def _publish(self, names: str, each: int = 2) -> list[str]:
        labels = []
        for turn in range(each):
            # The sides of the split alternate, so that their events interleave.
            for name in sorted(names, key=lambda name: (MEMBERS.index(name) * 3 + turn) % len(MEMBERS)):
                self._counts[name] += 1
                labels.append(f"{name}{self._counts[name]}")
                self._cluster.publish(name, labels[-1])
                time.sleep(_PUBLISH_GAP_S)
        return labels

    def _until_gateways(self, names: list[str]) -> bool:
        """Waits until exactly these members are gateways. Returns False if the demo runs without Kafka."""
        if self._topic:
            self._cluster.until(lambda: self._cluster.gateways() == names, "Electing the gateway")
        return self._topic is not None

    def _until_delivered(self, names: str, labels: Sequence[str]) -> None:
        what = f"Delivering {', '.join(labels)}"
        self._cluster.until(lambda: self._cluster.has_delivered(names, labels), what, _DELIVERY_TIMEOUT_S)

    def _until_uplinked(self, labels: Sequence[str]) -> None:
        if topic := self._topic:
            self._cluster.until(lambda: {entry.label for entry in topic.read()}.issuperset(labels), "Writing to Kafka")

    def _show(self, names: str, labels: Sequence[str], *, kafka: bool = False) -> None:
        """Waits for these events, and prints everything that these members delivered since their last row."""
        self._until_delivered(names, labels)
        for name in names:
            self._row(name, self._cluster.history(name).delivered)
        if kafka and self._topic:
            self._until_uplinked(labels)
            self._row("Kafka", self._topic.read())

    def _row(self, name: str, stream: Sequence[Entry]) -> None:
        row = Text(f"  {name:>5} | ")
        entries, self._shown[name] = stream[self._shown[name] :], len(stream)
        for entry in entries:
            row.append(entry.label, _COLOURS[entry.label[0]])
            row.append("+ " if entry.redelivered else "* " if entry.late else "  ", "bold yellow")
        row.rstrip()
        self._console.print(row)
        if any(entry.redelivered for entry in entries):
            self._console.print("Events tagged as redelivered (+) may have been delivered before the kill.")

    def _scene(self, title: str) -> None:
        self._console.print(f"\n{title}", style="bold")
