"""Opens the stored domain of a release, on a broker or in memory."""

import json
import lzma
import re
import tarfile
from collections import defaultdict
from functools import cache
from pathlib import Path

from kafka import TopicPartition
from kafka.record import MemoryRecords

from totalorder.config import make_settings
from totalorder.kafka.transport import Record
from totalorder.upgrade.logs import Checksum

RELEASES = Path(__file__).resolve().parents[2] / "fixtures" / "releases"
NAMES = ("0.1.0-5fa702a", "0.1.0-f912771", "0.5.0-b187d39d", "0.6.0-33e270f4", "0.8.0-0a7a2ad8", "0.9.0-03797966")
"""The releases, oldest first."""
FIRST = NAMES[0]
EARLY = NAMES[:2]
"""Those without a slice log, and without the domain of `wide`."""
WITH_LIVE = (NAMES[3], *NAMES[5:])
"""Those with the domain of `live`. That of 0.8.0 was written without it."""
WITH_SERVICES = NAMES[4:]
"""Those with the domain of `services`."""
WITH_REGIONS = NAMES[5:]
"""Those with the federation of `regions`."""


def fixture(name, file):
    return json.loads((RELEASES / name / file).read_text(encoding="utf-8"))


class StoredDomain:
    """A release's stopped domain, unpacked under `root`. `scenario` describes its contents."""

    def __init__(self, name, root):
        self.name = name
        self.root, self.broker, self.checkpoint, self.tables = (
            root / d for d in ("", "broker", "checkpoint", "tables")
        )
        with tarfile.open(RELEASES / name / "domain.tar.xz") as packed:
            packed.extractall(root)
        self.story = json.loads((root / "story.json").read_text(encoding="utf-8"))
        self.fixed = json.loads((self.checkpoint / "domain.json").read_text(encoding="utf-8"))["fixed"]

    def settings(self, servers="localhost:9092", **more):
        """Return the settings that the job ran with."""
        given = {"topics": ("orders", "payments", "trucks"), "checkpoint_dir": str(self.checkpoint)} | more
        fixed = {name: value for name, value in self.fixed.items() if name != "shards"}
        return make_settings(bootstrap_servers=servers, **fixed, **given)

    def stop_at(self, committed, planned):
        """Make the checkpoint that of a job which was killed after it had committed and planned these batches."""
        for log, last in (("commits", committed), ("offsets", planned)):
            for path in (self.checkpoint / "query" / log).glob("[0-9]*"):
                if int(path.name) > last:
                    path.unlink()


@cache
def _states():
    return json.loads(lzma.decompress((RELEASES / FIRST / "state.json.xz").read_bytes()))


def last_commit():
    """Return Spark's number for the last batch of the first release's domain."""
    return max(map(int, _states()))


def saved_state_values(_checkpoint, _settings, batch):
    """Replaces `Checkpoint.state_values` with what Spark returned for the first release's domain."""
    return {int(key): bytes.fromhex(value) for key, value in _states()[str(batch)].items()}


class MemoryLogs:
    """Replaces `Logs` with the records in a stored broker's segment files."""

    def __init__(self, broker):
        self.records = defaultdict(list)
        self.begins = defaultdict(int)
        for segment in sorted(broker.rglob("*.log")):
            found = re.fullmatch(r"([a-z.]+)-(\d+)", segment.parent.name)
            if found:
                at = TopicPartition(found[1], int(found[2]))
                self.records[at] += _committed(at, segment.read_bytes())

    def end(self, at):
        return self.records[at][-1].offset + 1 if self.records[at] else self.begins[at]

    def ranges(self, *topics):
        return {at: (self.begins[at], self.end(at)) for at in sorted(self.records) if at.topic in topics}

    def read(self, ranges):
        for at, (begin, end) in ranges.items():
            yield from [record for record in self.records[at] if begin <= record.offset < end]

    def append(self, at, records):
        checksum = Checksum()
        for record in records:
            checksum.add(record)
            self.records[at].append(Record(*at, self.end(at), record.key, record.value, tuple(record.headers), 0))
        return checksum

    def expire(self, at, before):
        self.begins[at] = before
        self.records[at] = [record for record in self.records[at] if record.offset >= before]


def _committed(at, data):
    """Yield a segment's records. The scenario aborts its only transaction."""
    batches = MemoryRecords(data)
    while batches.has_next():
        batch = batches.next_batch()
        if not batch.is_transactional:
            yield from (Record(*at, r.offset, r.key, r.value, tuple(r.headers), r.timestamp) for r in batch)
