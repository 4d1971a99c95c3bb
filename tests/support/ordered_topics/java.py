"""Runs the cookbook's Java consumer."""

import os
import subprocess
from pathlib import Path

from kafka.errors import CoordinatorNotAvailableError
from waiting import wait_until

from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN, find_java

COOKBOOK = Path(__file__).resolve().parents[3] / "docs" / "cookbook"
_JARS = ("kafka-clients", "slf4j-api", "lz4-java")


class JavaGroup:
    """Members of one consumer group. They are killed when `shop` closes."""

    def __init__(self, shop, topic, folder, members):
        classes = os.pathsep.join(str(path) for path in jar_paths("broker") if path.name.startswith(_JARS))
        command = [find_java().executable, *SHORT_RUN.split(), "-Xmx128m", "-cp", classes]
        command += [COOKBOOK / "OrderedConsumer.java", shop.servers, topic, f"{topic}-group"]
        self._paths, self._processes = [folder / f"{topic}-{number}.txt" for number in range(members)], []
        for path in self._paths:
            with path.open("w") as out, path.with_suffix(".log").open("w") as log:
                self._processes.append(process := subprocess.Popen(command, stdout=out, stderr=log))
            shop.callback(lambda process=process: (process.kill(), process.wait()))
        self._shop, self._group = shop, f"{topic}-group"

    def wait_for_members(self):
        """Wait until the partitions are shared, so that no later rebalance repeats records."""

        def is_stable():
            self._check()
            try:
                group = self._shop.admin.describe_groups([self._group])[self._group]
            except CoordinatorNotAvailableError:  # A new cluster first has to create its offsets topic.
                return False
            return group["group_state"] == "Stable" and len(group["members"]) == len(self._paths)

        wait_until(is_stable, "all members have joined", bound_s=300)

    def _check(self):
        for path, process in zip(self._paths, self._processes, strict=True):
            assert process.poll() is None, path.with_suffix(".log").read_text()

    def rows(self, count):
        """Wait for this many events. Return each member's rows: partition, sequence, topic, key and value."""

        def read():
            self._check()
            return [[line.split("\t") for line in path.read_text().split("\n")[:-1]] for path in self._paths]

        wait_until(lambda: sum(map(len, read())) >= count, f"Java has read {count} events", bound_s=300)
        return read()
