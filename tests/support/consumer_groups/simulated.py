"""An in-memory domain with consumer groups. No thread commits in the background, so a seed gives one run."""

from collections import defaultdict
from types import SimpleNamespace

from live_delivery.domain import LiveSimulation
from sim.audits import DuckAuditor, ask_all, rows_of
from sim.lineage import lineage_of

from totalorder.kafka import groups
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sequencer.wire.stamps import Source
from totalorder.sinks.schema import TABLES
from totalorder.subscriber.group import committer

GROUP = "billing"
PLACES = [(topic, number) for topic in "ab" for number in range(2)]


class SimGroups:
    """Replaces GroupClient. `members` yields the answers of `has_members`, and `failure` is raised by each commit."""

    def __init__(self, kafka):
        self._kafka, self.commits = kafka, defaultdict(dict)
        self.members, self.failure = iter(()), None

    def close(self):
        pass

    def offsets(self, group):
        return dict(self.commits.get(group, {}))

    def pending(self, _group, _sources):
        return []

    def commit(self, group, commits):
        if self.failure is not None:
            raise self.failure
        self.commits[group] |= commits

    def has_members(self, _group):
        return next(self.members, False)

    def groups(self):
        return sorted(self.commits)

    def sources(self, topics):
        kafka = self._kafka
        return [Source(name, kafka.ids[name], at) for name in sorted(topics) for at in range(kafka.topics.get(name, 0))]

    def logs(self, sources):
        return {at: range(self._kafka.begin(Partition.of(at)), self._kafka.end(Partition.of(at))) for at in sources}

    def high_watermarks(self, sources):
        return {at: self._kafka.ends.get(Partition(at.topic, at.partition), 0) for at in sources}

    def first_events(self, ranges):
        logs = {at: self._kafka.logs.get(Partition(at.topic, at.partition), []) for at in ranges}
        return {at: next((r.offset for r in logs[at] if r.offset in some), some.stop) for at, some in ranges.items()}


class GroupSimulation(LiveSimulation):
    """The group and the service read the topics a and b. Each event's value names its place, such as "a0@3"."""

    def __init__(self, monkeypatch, **domain):
        super().__init__(**domain)
        self.groups, self.has_standby, self._services = SimGroups(self.kafka), True, []
        monkeypatch.setattr(groups, "GroupClient", lambda *_, **__: self.groups)
        monkeypatch.setattr(committer, "WATCH_S", None)

    def add(self, topic, number):
        self.count += 1
        offset = self.kafka.ends.get(Partition(topic, number), 0)
        self.write(topic, f"{topic}{number}@{offset}", partition=number, time_ms=self.count)

    def fill(self, rounds):
        """Add events to each partition, in as many batches."""
        for _ in range(rounds):
            for place in PLACES:
                self.add(*place)
            self.tick(0.1)

    def commit(self, group=GROUP, **offsets):
        """Commit as another client, such as `a0=3`. Like some clients, it keeps the metadata that it finds."""
        found = self.groups.commits[group]
        for name, offset in offsets.items():
            place = name[0], int(name[1])
            found[place] = found.get(place, groups.Committed(0, ""))._replace(offset=offset)

    def offsets(self):
        return {f"{topic}{number}": one.offset for (topic, number), one in self.groups.offsets(GROUP).items()}

    def service(self, topics="ab", **settings):
        defaults = {"live": True, "group_id": GROUP, "live_transport": self.transport()}
        self._services.append(self.subscriber(topics, **defaults | settings))
        return self._services[-1]

    def commit_round(self):
        """Do what the newest service's thread does every five seconds."""
        self._services[-1]._source._commits._attempt(commits=True)

    def kill(self):
        while self._services:
            self._services.pop()._source._end_commits(commits=False)

    def violations(self):
        """Return the rows of the violated audits of deliveries."""
        run = SimpleNamespace(domain=self.sequencer.domain, names=DomainTopics(domain="d"), kafka=self.kafka, seed=1)
        tables = lineage_of(run)
        assert len(tables.rows("deliveries"))
        with DuckAuditor({name: tables.rows(name) for name in TABLES}) as auditor:
            results = ask_all(auditor, ("published", "subscribed", "gaps", "duplicates", "stamp-order"))
        return {result.audit.name: rows_of(result) for result in results if result.verdict != "holds"}
