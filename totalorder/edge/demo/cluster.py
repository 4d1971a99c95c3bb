"""An edge group whose members are processes on this machine."""

from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from totalorder.edge import generate_key
from totalorder.edge.demo.history import Entry, History, HistoryReader
from totalorder.local.processes import Process, Processes

MEMBER_PROGRAM = "totalorder.edge.demo.member"
TIMEOUT_S = 180.0


class Cluster:
    """Starts, kills and commands members. They all end with `processes`, which must run MEMBER_PROGRAM.

    Args:
        processes: The owner of the processes and of their directory.
        status_s: How often each member reports its status.
        options: Further arguments for every `EdgeGroup`.

    Attributes:
        members: The running members, by name.
    """

    def __init__(self, processes: Processes, *, status_s: float = 0.2, **options: object) -> None:
        self.members: dict[str, Process] = {}
        self._processes, self._status_s = processes, status_s
        self._options = {"name": "hall", "key": generate_key(), "start": "earliest", **options}
        self._addresses: dict[str, str] = {}
        self._histories: dict[str, HistoryReader] = {}

    def start(self, names: Iterable[str], *, uplink: Mapping[str, Any] | None = None) -> None:
        """Starts or restarts members, and waits until they listen. `uplink` has the arguments of an `Uplink`."""
        for name in names:
            folder = self._processes.folder
            seeds = [self._addresses[other] for other in self.members if other in self._addresses]
            self._histories.setdefault(name, HistoryReader(folder / f"{name}.history"))
            group = {"member": name, "dir": str(folder / name), "listen": "127.0.0.1:0", "join": seeds[:3]}
            self.members[name] = self._processes.start(
                name,
                "member",
                group=self._options | group,
                uplink=uplink,
                history=str(folder / f"{name}.history"),
                status_s=self._status_s,
            )
            if not seeds:
                self._until_listening()
        self._until_listening()

    def kill(self, name: str) -> None:
        """Ends a member with SIGKILL."""
        self._processes.crash(self.members.pop(name))
        del self._addresses[name]

    def publish(self, name: str, label: str, size: int = 0) -> None:
        """Has a member publish an event, without waiting."""
        self.members[name].send(publish=label, size=size)

    def set_faults(self, *, loss: float, side: Collection[str] = ()) -> None:
        """Drops a fraction of all datagrams, and every datagram between `side` and the other members."""
        for name, process in self.members.items():
            block = [address for other, address in self._addresses.items() if (other in side) != (name in side)]
            process.send(faults={"loss": loss, "block": block})

    def history(self, name: str) -> History:
        """Returns what a member has published and delivered so far."""
        return self._histories[name].read()

    def published(self) -> list[Entry]:
        """Returns the events whose `publish` has returned, at all members that ever ran."""
        return [entry for name in self._histories for entry in self.history(name).published]

    def has_delivered(self, names: Iterable[str], labels: Collection[str]) -> bool:
        """Returns whether these members have all delivered these events."""
        return all({entry.label for entry in self.history(name).delivered}.issuperset(labels) for name in names)

    def gateways(self) -> list[str]:
        """Returns the members that act as the gateway."""
        states = {name: (process.status.get("uplink") or {}).get("state") for name, process in self.members.items()}
        return sorted(name for name, state in states.items() if state == "active")

    def until_connected(self, *parts: Collection[str]) -> None:
        """Waits until each member sees exactly the members of its part. By default all members are one part."""
        expected = {name: sorted(part) for part in parts or [self.members] for name in part}
        self.until(
            lambda: all(sorted(self.members[name].status["members"]) == part for name, part in expected.items()),
            "Finding the other members",
        )

    def until(self, done: Callable[[], bool], what: str, timeout_s: float = TIMEOUT_S) -> None:
        """Waits for a condition. Raises `Error` after the timeout, or if a member has crashed."""
        self._processes.until(done, what=what, timeout_s=timeout_s)

    def _until_listening(self) -> None:
        self.until(lambda: all("address" in process.status for process in self.members.values()), "Starting members")
        self._addresses = {name: process.status["address"] for name, process in self.members.items()}
