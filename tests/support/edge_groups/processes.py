"""Members that run as `totalorder edge run`, and their output as histories for the checker."""

import contextlib
import json
import signal
import subprocess
import sys
import time

from waiting import wait_until

from edge_groups.checker import Delivered, Gap, History, Published, Restart

COMMAND = [sys.executable, "-m", "totalorder.cli", "edge"]
BOUND_S = 240


def place_of(text):
    time_us, source, sequence = text.split("-")
    return int(time_us), int(source, 16), int(sequence)


class Process:
    """One member. `prefix` is put before the command, for example to enter a network namespace."""

    def __init__(self, folder, name, *options, prefix=()):
        self.name, self.dir, self.faults = name, folder / name, folder / f"{name}.faults"
        self._command = [*prefix, *COMMAND, "run", "hall", "--key", str(folder / "key"), "--dir", str(self.dir)]
        self._command += ["--member", name, "--receipts", "--faults", str(self.faults), *options]
        self._folder, self._runs, self.process = folder, [], None
        self.joined = None

    def start(self, *options):
        output = self._folder / f"{self.name}.{len(self._runs)}.out"
        self._runs.append({"output": output, "sent": [], "end": None})
        (self.dir / "status.json").unlink(missing_ok=True)
        with output.open("wb") as out, (self._folder / f"{self.name}.err").open("ab") as err:
            self.process = subprocess.Popen(
                [*self._command, *options], stdin=subprocess.PIPE, stdout=out, stderr=err, bufsize=0
            )
        return self

    def errors(self):
        return (self._folder / f"{self.name}.err").read_text()

    def status(self):
        assert self.process.poll() is None, self.errors()
        try:
            return json.loads((self.dir / "status.json").read_text())
        except FileNotFoundError:
            return {"members": []}

    def wait_for_members(self, count):
        wait_until(lambda: len(self.status()["members"]) == count, f"{self.name} sees {count} members", bound_s=BOUND_S)

    def set_faults(self, **faults):
        temporary = self.faults.with_suffix(".new")
        temporary.write_text(json.dumps(faults))
        temporary.replace(self.faults)

    def publish(self, text):
        self._runs[-1]["sent"].append((text.encode(), time.monotonic()))
        self.process.stdin.write(text.encode() + b"\n")

    def _lines(self, run):
        return [json.loads(line) for line in run["output"].read_bytes().split(b"\n")[:-1]]

    def wait_for_receipts(self):
        run = self._runs[-1]
        wait_until(lambda: sum("published" in line for line in self._lines(run)) == len(run["sent"]), "all receipts")

    def values(self):
        return {line["value"] for run in self._runs for line in self._lines(run) if "value" in line}

    def stop(self, how=signal.SIGTERM):
        if self.process.poll() is None:
            self.process.send_signal(how)
        self._runs[-1]["end"] = self._runs[-1]["end"] or how
        self.process.stdin.close()
        return self.process.wait(BOUND_S)

    def history(self):
        """A receipt is printed some time after its call, so it is moved before the deliveries that it caused."""
        history, seen = History(self.name, joined=self.joined), set()
        for run in self._runs:
            lines = self._lines(run)
            receipts = [line for line in lines if "published" in line]
            sent = [(place_of(line["published"]), *run["sent"][line["line"] - 1]) for line in receipts]
            pending = [Published(place, "events", value, moment) for place, value, moment in sorted(sent)]
            for line in lines:
                if "place" in line:
                    place = place_of(line["place"])
                    while pending and pending[0].place <= place:
                        history.records.append(pending.pop(0))
                    seen.add(place)
                    history.records.append(
                        Delivered(place, line["topic"], line["value"].encode(), line["late"], line["redelivered"])
                    )
                elif "missed" in line:
                    gap = line["missed"]
                    history.records.append(Gap(int(gap["source"], 16), gap["first"], gap["last"], line["redelivered"]))
                elif pending and pending[0].place == place_of(line["published"]):
                    history.records.append(pending.pop(0))
            crashed = run["end"] == signal.SIGKILL
            history.records += [*pending, Restart(crashed, 0 if crashed else len(seen))]
        return history


@contextlib.contextmanager
def site(folder):
    """Writes a key, yields a list for the processes, and kills those that still run at the end."""
    (folder / "key").write_text("edge1-" + "5a" * 32)
    members = []
    try:
        yield members
    finally:
        for member in members:
            if member.process:
                member.stop(signal.SIGKILL)


def publish_for(members, seconds, rate, sent):
    """Publishes in turn at these members, and adds the values to `sent`."""
    started = time.monotonic()
    for number in range(round(seconds * rate)):
        time.sleep(max(0, started + number / rate - time.monotonic()))
        sent.append(f"{len(sent)} " + "x" * (3000 if len(sent) % 50 == 7 else 100))
        members[number % len(members)].publish(sent[-1])
    for member in members:
        member.wait_for_receipts()


def wait_for_values(members, values):
    for member in members:
        wait_until(lambda member=member: member.values() >= set(values), f"{member.name} has all", bound_s=BOUND_S)
