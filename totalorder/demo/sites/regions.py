"""Runs regions as docs/guides/sites.md describes them. Each exports the order of all sites to a topic of its own."""

from collections.abc import Sequence
from itertools import count
from typing import NamedTuple

from totalorder.demo.sites.deployment import TIMEOUT_S, Deployment
from totalorder.demo.sites.proxy import DelayingProxy
from totalorder.errors import Error
from totalorder.local.processes import Process
from totalorder.local.sites import HEARTBEAT_FLAG

ORDERED = "all.ordered"
"""The ordered topic of each region."""
JOB_FLAGS = ("--trigger-ms=auto", HEARTBEAT_FLAG)
"""The manual's settings for the job of a region."""
EXPORTING = "exporting to"
"""What an export logs when it has become the active process."""


class Finished(NamedTuple):
    """The exit code and the output of a command."""

    code: int | None
    output: str

    def checked(self) -> str:
        """Returns the output. Raises Error if the command has failed."""
        if self.code != 0:
            raise Error(f"A command ended with code {self.code}", remedy=f"Its output:\n{self.output}")
        return self.output


class Seal(NamedTuple):
    """The output of `sites seal`, the survivors whose exports cannot reach the seal, and the other survivors."""

    output: str
    short: list[str]
    peers: list[str]


def export_id(region: str) -> str:
    """Returns the id of a region's export."""
    return f"export-{region}"


class Regions:
    """The links, federation files and exports of a deployment's sites.

    A region reaches its own broker directly, and each other one through a far link.

    Attributes:
        members: The sites that the federation files list from now on.
        links: The links of the exports and commands, by the region that connects and the site that it reads.
        exports: The export processes that each region has started and not stopped.
    """

    def __init__(self, deployment: Deployment, topics: Sequence[str]) -> None:
        self._deployment, self._topics, self._numbers = deployment, topics, count()
        self._processes = deployment.processes
        self.members = list(deployment.brokers)
        self.links: dict[str, dict[str, DelayingProxy]] = {home: deployment.far_links(home) for home in self.members}
        self.exports: dict[str, list[Process]] = {home: [] for home in self.members}

    def servers(self, region: str) -> str:
        """Returns the address of a region's broker for its own clients."""
        return self._deployment.brokers[region].bootstrap_servers

    def file(self, region: str) -> str:
        """Writes a region's federation file, and returns its path."""
        return self._deployment.write_file(self.members, self.links[region])

    def export_words(self, region: str) -> list[str]:
        """Returns the command of a region's export, without `--standby`."""
        source = [*self._topics, f"--federation={self.file(region)}", f"--home={region}"]
        target = [f"--id={export_id(region)}", f"--to={ORDERED}", f"--bootstrap-servers={self.servers(region)}"]
        return ["export", *source, *target, f"--start-timeout={TIMEOUT_S}"]

    def start_export(self, region: str, *flags: str) -> Process:
        """Starts one more process of a region's export, and does not wait for it."""
        name = f"export-{region}-{next(self._numbers)}"
        process = self._processes.start_command(name, *self.export_words(region), "--standby", *flags)
        self.exports[region].append(process)
        return process

    def active_export(self, region: str) -> Process:
        """Waits until a process of a region's export has become active, and returns it."""

        def active() -> list[Process]:
            return [process for process in self.exports[region] if EXPORTING in process.log_text()]

        self._processes.until(lambda: bool(active()), what=f"Starting the export of {region}", timeout_s=TIMEOUT_S)
        return active()[0]

    def kill_export(self, region: str, process: Process) -> None:
        """Kills one process of a region's export."""
        self.exports[region].remove(process)
        self._processes.crash(process)

    def kill_exports(self, region: str) -> None:
        """Kills all processes of a region's export."""
        for process in list(self.exports[region]):
            self.kill_export(region, process)

    def sites(self, region: str, *words: str) -> Finished:
        """Runs `totalorder sites` in a region."""
        return self.run("sites", *words, f"--federation={self.file(region)}")

    def run(self, *words: str) -> Finished:
        """Runs a `totalorder` command to its end. It is killed if it takes too long."""
        process = self._processes.start_command(f"{words[0]}-{next(self._numbers)}", *words)
        process.wait(TIMEOUT_S)
        self._processes.crash(process)
        return Finished(process.code, process.log_text())

    def seal(self, site: str, timeout_s: float) -> Seal:
        """Seals an unreachable site from the first survivor. Raises Error if the command fails."""
        survivors = [region for region in self.members if region != site]
        output = self.sites(survivors[0], "seal", site, f"--timeout={timeout_s}").checked()
        short = [region for region in survivors if f"Id {export_id(region)} stops" in output]
        return Seal(output, short, [region for region in survivors if region not in short])

    def catch_up(self, region: str, seal: Seal) -> None:
        """Kills a region's export, and copies what it lacks from a region that has reached the seal."""
        if not seal.peers:
            raise Error(f"No region has reached the seal:\n{seal.output}", remedy="This is rare, so run it again")
        peer = seal.peers[0]
        self.kill_exports(region)
        self.run(*self.export_words(region), f"--catch-up-from={peer}").checked()

    def destroy(self, region: str) -> None:
        """Kills a region's export, job and broker, and deletes its data."""
        self.kill_exports(region)
        self._deployment.destroy(region)
