"""A small in-memory domain whose sampler keeps writing the slice log while its job is stopped."""

from sim.samplers import sample_as_standby
from sim.small_domain import Simulation

from totalorder.kafka.transport import Partition
from totalorder.subscriber import Reader
from totalorder.testing.kafka import SimTransport


class LiveSimulation(Simulation):
    """Set `running` to False to stop the job, and `sampling` to False to stop the sampler as well."""

    def __init__(self, **domain):
        super().__init__(**domain)
        self.sequencer.backlog_above = 1_000
        self.sequencer.minds_losses = self.sequencer.records_losses = True
        self.sampling = True
        self.has_standby = False
        """Whether the samples show that the job is down."""
        self.slices = Partition("d.slices", 0)

    def tick(self, timeout_s):
        super().tick(timeout_s)
        if self.has_standby and not self.running:
            sample_as_standby(self.sequencer)
        elif self.sampling and not self.running:
            self.sequencer.look()

    def transport(self):
        return SimTransport(self.kafka, self.rng, self.tick, most=50, fair=True)

    def live(self, topics="ab", id="s", **settings):  # noqa: A002
        """Return a live subscriber that has found its place in the log."""
        settings.setdefault("live_transport", self.transport())
        subscriber = self.subscriber(topics, id, live=True, **settings)
        assert subscriber.poll(1) is None
        return subscriber

    def reader(self, topics="ab", kind=Reader, **settings):
        """Return a Reader. It is live unless `live=False` is given."""
        shared = {name: value for name, value in self.settings("", None).items() if name != "id"}
        chosen = list(topics) if topics else None
        return kind(chosen, **shared, **{"live": True, "live_transport": self.transport(), **settings})

    def write(self, topic, value, *, partition=0, time_ms=0, key=None):
        """Publish one event."""
        self.kafka.append(Partition(topic, partition), key=key, value=value.encode(), timestamp_ms=time_ms)

    def stamped_values(self, topics="ab"):
        """Run the job, and return the values of these topics in the order of their stamps."""
        self.running = True
        while self.sequencer.run():
            pass
        with self.reader(topics, live=False, until="now") as reader:
            return values(reader)


class CutTransport(SimTransport):
    """Returns no records of the simulation's unavailable partitions."""

    def __init__(self, sim):
        super().__init__(sim.kafka, sim.rng, sim.tick, most=50, fair=True)
        self.sim = sim

    def _take(self, partition):
        return [] if partition[:2] in self.sim.unavailable else super()._take(partition)


class CutSimulation(LiveSimulation):
    """Its clients cannot read the partitions in `unavailable`, each given as topic and number."""

    def __init__(self):
        super().__init__()
        self.unavailable = set()

    def transport(self):
        return CutTransport(self)

    def settings(self, *arguments):
        return super().settings(*arguments) | {"transport": self.transport()}


def values(events):
    """Return the events' values as text."""
    return [event.value.decode() for event in events]


def drain(stream, *, ack=False):
    """Return all events that arrive before a quiet second."""
    events = list(iter(lambda: stream.poll(1), None))
    if ack and events:
        stream.ack(events[-1])
    return events
