"""Simulated compaction of event topics: the fault `supersedes`."""

from typing import TYPE_CHECKING

from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.stamps import Source

if TYPE_CHECKING:
    from sim.simulation import Simulation

_LAG_BATCHES = 2
"""Stands for min.compaction.lag.ms: the newest batches may be replayed, so their records stay."""


class Cleaner:
    """Removes records from anywhere in a log. Any record may have been superseded, or be an old tombstone."""

    def __init__(self, sim: "Simulation") -> None:
        self._sim = sim
        self.removed: set[tuple[Source, int]] = set()
        """The stamped records that were removed."""

    def clean(self) -> None:
        """Make one Kafka topic compacted, and remove some of its records."""
        sim, kafka, rng = self._sim, self._sim.kafka, self._sim.rng
        topic, share = rng.choice(sim.kafka_topics), rng.choice([0.1, 0.5, 1.0])
        kafka.policies[topic] = rng.choice(["compact,delete", ""])
        old = {
            (record.at.source, record.offset)
            for cut in sim.sequencer.batches[:-_LAG_BATCHES]
            for records in cut.slices
            for record in records
        }
        for number in range(kafka.topics.get(topic, 0)):
            at = Partition(topic, number)
            places = [(record.at.source, record.offset) for record in kafka.logs.get(at, [])]
            self.removed |= {place for place in places if place in old and rng.random() < share}
            kafka.logs[at] = [one for one in kafka.logs.get(at, []) if (one.at.source, one.offset) not in self.removed]
            if sim.sequencer.planned is None:
                self._overtake_job(at._replace(topic_id=kafka.ids[topic]))

    def _overtake_job(self, at: Partition) -> None:
        """Remove some records that the job has not read, though subscribers may have. They were never events."""
        kafka, named = self._sim.kafka, at._replace(topic_id="")
        unread = kafka.records(at, self._sim.sequencer.offsets.get(at, 0), 1_000)[:-1]
        gone = {record.offset for record in unread if self._sim.rng.random() < 0.3}
        kafka.logs[named] = [record for record in kafka.logs.get(named, []) if record.offset not in gone]
        kafka.history[at] = [record for record in kafka.history.get(at, []) if record.offset not in gone]
