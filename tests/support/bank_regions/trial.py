"""The benchmark's bank in regions with real brokers and jobs, and the manual's procedures as methods."""

import math
import os
import re
import shutil
import signal
import sqlite3
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from harness.bank import BANK, Uvicorn
from torture import say

import totalorder as to
from bank_regions.clients import Clients
from bank_regions.replay import Replay
from totalorder.demo.sequencer import create_topics
from totalorder.demo.sites.deployment import TIMEOUT_S, deployed
from totalorder.demo.sites.regions import JOB_FLAGS, ORDERED, Regions, export_id
from totalorder.kafka.kafka_python import clients as kafka

TOPICS = ("deposits", "transfers")
BOUND_S = 180
_SLOW_JOB_FLAGS = (
    "--trigger-ms=5000",
    "--sample-interval-ms=50",
    "--idle-sample-interval-ms=100",
    "--heartbeat-ms=200",
)
"""With the manual's settings, three jobs leave so little of two cores that a new region's bank never catches up."""
_SITE_TIMEOUT_S = 8
_SITE_TIMEOUT = f"--timeout={_SITE_TIMEOUT_S}"


class _Regions(Regions):
    """Adds the faults and procedures that the demo does not show."""

    def cut(self, readers, sites):
        """Makes the sites unreachable from the regions in `readers`. The other direction stays as it is."""
        for reader in readers:
            for site in sites:
                self.links[reader][site].cut()

    def heal(self):
        """Restores all links."""
        for links in self.links.values():
            for link in links.values():
                link.heal()

    def stop_exports(self, region):
        """Stops a region's export gracefully."""
        stopping, self.exports[region] = self.exports[region], []
        for process in stopping:
            process.terminate()
        self._processes.dismiss(stopping, timeout_s=TIMEOUT_S)


class Trial:
    """The folder `logs` gets the databases and the logs of all processes."""

    def __init__(self, stack, logs, sites, *, replicas, responses):
        self._logs, self._replicas, self._responses = logs, replicas, responses
        self._began_s = time.monotonic()
        job_flags, pause_s = (JOB_FLAGS, 0.1) if len(sites) == 2 else (_SLOW_JOB_FLAGS, 2.0)
        options = {"topics": (*TOPICS, ORDERED), "job_flags": job_flags, "joins": False}
        self._deployment = stack.enter_context(deployed([[site] for site in sites], self.say, **options))
        self._processes = self._deployment.processes
        stack.callback(self._copy_logs)

        self.regions = _Regions(self._deployment, TOPICS)
        self.regions.members = [sites[0]]
        for site in sites:
            create_topics(self.regions.servers(site), {"bank.parked": 1}, {"cleanup.policy": "compact"})
        self._producers = {site: kafka.producer(self.regions.servers(site)) for site in sites}
        for producer in self._producers.values():
            stack.callback(producer.close, timeout=1)

        self.clients = Clients(self._producers, pause_s)
        self._banks, self._events = {}, dict.fromkeys(sites, ())
        self._absences = {site: [] for site in sites}
        shutil.copy(BANK, logs / "bank.py")
        stack.callback(self.clients.stop)
        stack.callback(lambda: [bank.kill() for bank in self._banks.values()])

    def say(self, text):
        say(f"{time.monotonic() - self._began_s:4.0f} s  {text}")

    def _copy_logs(self):
        for log in self._processes.folder.glob("*.log"):
            shutil.copy(log, self._logs)

    # --- steps --------------------------------------------------------------------------------------------------------

    def _until(self, what, condition):
        self._processes.until(condition, what=f"Waiting until {what}", timeout_s=BOUND_S, tick=self.clients.check)

    def serve(self, *regions, kinds=("paid", "read"), responses=None):
        """Wait until these regions, or all with clients, have served more requests."""
        keys = [(region, kind) for region in regions or list(self.clients.banks) for kind in kinds]
        wanted = {key: self.clients.counts[key] + (responses or self._responses) for key in keys}
        self._until(f"{wanted} are served", lambda: all(self.clients.counts[key] >= wanted[key] for key in keys))

    def _sites(self, region, *words):
        return self.regions.sites(region, *words).checked()

    def _export_once(self, region, *flags):
        return self.regions.run(*self.regions.export_words(region), *flags).checked()

    def _start_exports(self, *regions, flags_of=lambda _region: ()):
        for region in regions:
            self.regions.start_export(region, *flags_of(region))
        for region in regions:
            self.regions.active_export(region)
            for _ in range(self._replicas - 1):
                self.regions.start_export(region)

    def _restart_export(self, region):
        self.regions.stop_exports(region)
        self._start_exports(region)

    def _database(self, region):
        return self._logs / f"{region}.db"

    def _launch_bank(self, region, *, is_regional=True, initial="earliest"):
        settings = {"KAFKA_SERVERS": self.regions.servers(region), "DOMAIN": region, "INITIAL": initial}
        settings["DATABASE_URL"] = f"sqlite+aiosqlite:///{self._database(region)}"
        if is_regional:
            settings |= {"SUBSCRIBER_ID": f"ledger-{region}", "TOPICS": ORDERED, "EXPORT": export_id(region)}
        self._banks[region] = Uvicorn(self._logs, self._replicas, settings)
        self.say(f"the bank of {region} logs to {self._banks[region].log.name}")

    def _open(self, region):
        """Send clients to a region's bank."""
        self.clients.banks[region] = self._banks[region]

    def _stop_bank(self, region):
        self.clients.leave(region)
        bank = self._banks.pop(region)
        bank.process.terminate()
        bank.process.wait(BOUND_S)

    def _copy_database(self, source, target):
        """Repeat the backup until it has no marks."""

        def is_copied():
            with (
                closing(sqlite3.connect(self._database(source))) as original,
                closing(sqlite3.connect(self._database(target))) as copy,
            ):
                original.backup(copy)
                return not copy.execute("SELECT 1 FROM totalorder_marks WHERE mark LIKE 'done/%'").fetchone()

        self._until(f"the database of {source} has no marks", is_copied)

    def _join_sealed(self, region):
        self.regions.members.append(region)
        self._sites(self.regions.members[0], "join", "--sealed")
        self._absences[region].append((0, math.inf))
        self.clients.write(region)

    def _rejoin(self, region):
        output = self._sites(self.regions.members[0], "rejoin", region, "--delay=12")
        sealed_ms, _ = self._absences[region].pop()
        self._absences[region].append((sealed_ms, int(re.search(r"rejoins at slice time (\d+)", output)[1])))
        self._open(region)
        self.serve()

    def _seal(self, region):
        self.clients.leave(region)
        seal = self.regions.seal(region, _SITE_TIMEOUT_S)
        self.say(seal.output.strip())
        self._absences[region].append((int(re.search(r"sealed at slice time (\d+)", seal.output)[1]), math.inf))
        return seal

    def _continue_after(self, seal):
        """Let the exports that cannot reach the seal copy from one that can."""
        if seal.peers:
            self.serve(*seal.peers)
        for other in seal.short:
            self.regions.catch_up(other, seal)
            self._start_exports(other)
        if seal.short:
            self.serve()

    def _seal_from_both_sides(self, region):
        first, *others = self._others(region)
        without = [f"--without={other}" for other in others]
        words = ["sites", "seal", first, *without, _SITE_TIMEOUT, f"--federation={self.regions.file(region)}"]
        # Nothing may check the processes in this block, because the refused command would count as a crash.
        with ThreadPoolExecutor() as pool:
            minority = pool.submit(self.regions.run, *words)
            seal = self._seal(region)
        assert minority.result().code != 0, "both sides have sealed"
        assert "No majority" in minority.result().output, minority.result().output
        self._continue_after(seal)

    def _others(self, region):
        return [other for other in self.regions.members if other != region]

    # --- procedures ---------------------------------------------------------------------------------------------------

    def start_one_domain(self):
        self.say("one domain")
        (first,) = self.regions.members
        self._launch_bank(first, is_regional=False)
        self._open(first)
        self.clients.start()
        self.serve()

    def grow_from_one_domain(self, region):
        self.say(f"growing to two regions, with {region}")
        (first,) = self.regions.members
        self._join_sealed(region)
        self.clients.stop()
        self._copy_database(first, region)  # This waits until the service is idle.
        self._stop_bank(first)
        self._copy_database(first, region)
        self.clients.write(first)

        def start_flags(at):
            return "--start=stored:ledger", f"--database={self._database(at)}"

        self._start_exports(first, region, flags_of=start_flags)
        for at in (first, region):
            self._launch_bank(at, initial="stored:ledger")
        self._open(first)
        self.clients.start()
        self._rejoin(region)

    def add_region(self, region):
        self.say(f"adding {region}")
        peer, *others = self.regions.members
        self._join_sealed(region)
        for other in others:
            self._restart_export(other)
            self.serve()
        self.regions.stop_exports(peer)
        self._copy_database(peer, region)
        self._start_exports(peer)

        start = f"--start=stored:ledger-{peer}", f"--database={self._database(region)}"
        self._export_once(region, f"--catch-up-from={peer}", *start)
        self._start_exports(region)
        self._launch_bank(region, initial=f"stored:ledger-{peer}")
        self._rejoin(region)

    def kill_export(self, region):
        self.say(f"killing the export of {region}")
        self.regions.kill_export(region, self.regions.active_export(region))
        self.regions.start_export(region)
        self.serve()

    def kill_bank(self, region):
        self.say(f"killing the bank of {region}")
        if self._replicas > 1:
            os.kill(self._banks[region].active_worker(), signal.SIGKILL)
            self.serve()
        self._banks[region].kill()
        self._launch_bank(region)
        self._open(region)
        self.serve()

    def kill_job(self, region):
        self.say(f"killing the job of {region}")
        self._processes.crash(self._deployment.jobs[region])
        self._deployment.start_jobs(region)
        self.serve()

    def cut_off_and_rejoin(self, region):
        """The region's own direction fails first, so that its export stays before the seal and needs no rebuild."""
        self.say(f"cutting off {region}, and sealing from both sides")
        others = self._others(region)
        self.regions.cut([region], others)
        self.serve(*others, kinds=["paid"], responses=2)
        self.regions.cut(others, [region])
        for _ in range(3):
            self.clients.write(region)

        self._seal_from_both_sides(region)

        self.say(f"rejoining {region}")
        self.regions.heal()
        self._rejoin(region)

    def _fade(self, region):
        """The survivors lose the region one after another, and it confirms payments that none of them has read."""
        for other in reversed(self._others(region)):
            self.regions.cut([other], [region])
            self.serve(region, kinds=["paid"], responses=3)

    def _destroy(self, region):
        self.say(f"destroying {region}")
        self.clients.leave(region)
        self._banks.pop(region).kill()
        self._read_site(region)  # Only the replay gets these events.
        self.regions.destroy(region)

    def destroy_and_seal(self, region):
        self._fade(region)
        self._destroy(region)
        seal = self._seal(region)
        assert seal.short == self._others(region)[1:], "the export that lost the region first must catch up"
        self._continue_after(seal)

    def cut_off_and_destroy(self, region):
        self.say(f"cutting off {region}, and sealing from both sides")
        self._fade(region)
        self.regions.cut([region], self._others(region))
        self._seal_from_both_sides(region)
        self._destroy(region)
        self.serve()

    def remove(self, region, *, is_lost):
        self.say(f"removing {region}")
        if not is_lost:
            self._stop_bank(region)
            self.regions.stop_exports(region)
            self._read_site(region)
        self._sites(self._others(region)[0], "leave", region, _SITE_TIMEOUT, *(["--force"] if is_lost else []))
        self.regions.members.remove(region)
        for other in self.regions.members:
            self._restart_export(other)
        self.serve()

    # --- checks -------------------------------------------------------------------------------------------------------

    def _read_site(self, site):
        """Keep a site's stamped events with their times."""
        with kafka.consumer(self.regions.servers(site)) as consumer:
            total = sum(consumer.end_offsets(kafka.assign(consumer, [(topic, 0) for topic in TOPICS])).values())
        file, found = self._deployment.write_file(self.regions.members), []
        with to.Reader([f"{site}/{topic}" for topic in TOPICS], federation=file, start="earliest") as reader:

            def has_all():
                found.extend((event.time_ms, event.value) for event in reader.poll_batch(100_000, 0.1))
                return len(found) >= total

            self._until(f"{site} has stamped its events", has_all)
        self._events[site] = found

    def compare(self):
        """Check the databases and all responses against the replay. Return the number of responses by verdict."""
        self.say("comparing")
        self.clients.stop()
        self.clients.check()
        survivors = list(self._banks)
        for region in survivors:
            self._read_site(region)
        replay = Replay(self._events, self._absences)

        for region in survivors:
            self._banks[region].request_until_served("/accounts/ann")
            with closing(sqlite3.connect(self._database(region))) as database:
                statuses = dict(database.execute("SELECT id, status FROM payments"))
                balances = Counter(dict(database.execute("SELECT name, balance FROM accounts")))
            assert (statuses, balances) == (replay.statuses, replay.balances), f"{region} differs from the replay"
        for region in survivors[1:]:
            self._export_once(region, "--verify", f"--peer={survivors[0]}")

        verdicts = {response: replay.judge(response) for response in self.clients.responses}
        failures = [
            f"{verdict}: {response}, with time {replay.time_ms.get(response.payment)} in the order"
            for response, verdict in verdicts.items()
            if verdict in ("stale", "wrong")
        ]
        assert not failures, "\n".join([*failures, f"seals and rejoins: {self._absences}"])
        figures = Counter(verdicts.values()) + Counter(replay.statuses.values())
        figures += Counter(postponed=len(replay.postponed - replay.lost), lost=len(replay.lost))
        self.say(f"{', '.join(survivors)} equal the replay: {dict(figures)}")
        return figures
