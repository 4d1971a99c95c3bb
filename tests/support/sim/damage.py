"""A small in-memory domain whose event partitions can be truncated, corrupted and repaired."""

from dataclasses import replace
from itertools import accumulate, islice

from kafka.errors import OffsetOutOfRangeError
from live_delivery.domain import LiveSimulation

from totalorder.kafka import losses
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import encode_request
from totalorder.sequencer.wire.damage import Damage, skip_of
from totalorder.streaming.source.damage import split_request
from totalorder.testing.cuts import Cut
from totalorder.testing.kafka import SimTransport


class DamagedDomain(LiveSimulation):
    """The job stops at a fault, and `repair` plans the batches that the real job plans.

    With `has_epochs`, a consumer also notices a truncation if the log has grown again, as after a leader election.
    """

    def __init__(self, *, has_epochs=True, **domain):
        super().__init__(**domain)
        self.has_epochs, self.is_fair = has_epochs, True
        self.faults = []
        self._control = self.at("d.control")

    def at(self, topic, number=0):
        return Partition(topic, number, self.kafka.ids[topic])

    def transport(self):
        return _Transport(self)

    def truncate(self, at, end):
        """Removes a partition's records from offset `end` on. Returns the damage that a repair will record."""
        named, job = at._replace(topic_id=""), self.sequencer
        self.kafka.logs[named] = [record for record in self.kafka.logs[named] if record.offset < end]
        self.kafka.ends[named] = end
        self.running = self.sampling = False

        sampled = max(look.ends[at] for look in job.remembered)
        self.faults.append(Damage(at.source, end, max(job.offsets[at] + 1, sampled), "truncated"))
        return self.faults[-1]

    def corrupt(self, at, begin, end):
        """Makes offsets unreadable. Returns the damage."""
        self.running &= end <= self.sequencer.offsets[at]
        self.faults.append(Damage(at.source, begin, end, "corrupt"))
        return self.faults[-1]

    def pad(self, damage):
        """Fills a short partition with markers. The job records the repair only when it starts."""
        at = Partition.of(damage.source)
        self.kafka.skip(at._replace(topic_id=""), max(0, damage.end - self.kafka.end(at)))

    def repair(self, damage, between=lambda: None):
        """Accepts the damage and starts the job. `between` runs after each batch before the one that skips it."""
        at, job = Partition.of(damage.source), self.sequencer
        self.running = False
        self.pad(damage)
        if job.offsets[at] >= damage.end:
            self._send(skip_of(damage))
        else:
            self._stamp_up_to(at, damage.begin, between)
            self._send(skip_of(damage))
            self._run({self._control: self.kafka.end(self._control)}, skipped={at: damage.end})
        self.running = self.sampling = True

    def _stamp_up_to(self, at, barrier, between):
        job = self.sequencer
        while job.offsets[at] < barrier or self._first_slice().get(at, 0) <= barrier:
            if not (ends := self._first_slice()):
                job.look()
                continue
            if ends.get(at, 0) > barrier:
                self._send(split_request(self._control.source))
                ends = self._prefix(ends | {at: barrier}, at) | {self._control: self.kafka.end(self._control)}
            self._run(ends)
            between()

    def _first_slice(self):
        job = self.sequencer
        pending = job._pending()
        advances = zip(pending.indexes.tolist(), pending.ends.tolist(), strict=True)
        return {Partition.of(job._queued[place]): end for place, end in islice(advances, int(pending.sizes[:1].sum()))}

    def _prefix(self, ends, last):
        """Returns the ends of a slice's records in total order, through those of partition `last`."""
        keys = []
        for at, end in ends.items():
            records = self._records({at: end})
            times = accumulate((record.timestamp_ms for record in records), max)
            keys += [(time_ms, at, record.offset) for time_ms, record in zip(times, records, strict=True)]
        limit = max((key for key in keys if key[1] == last), default=())
        return {key[1]: key[2] + 1 for key in sorted(keys) if key <= limit} | {last: ends[last]}

    def _records(self, ends):
        job = self.sequencer
        return [record for at, end in ends.items() for record in job._records(at, job.offsets[at], end)]

    def _run(self, ends, skipped=None):
        job = self.sequencer
        cut = Cut(len(job.batches) + 1, job.time_ms, (), [self._records(ends)], dict(job.offsets), [], (0,))
        job.offsets |= ends | (skipped or {})
        job.planned = [replace(cut, ends=[dict(job.offsets)])]
        job.run()

    def _send(self, request):
        self.kafka.append(Partition("d.control", 0), value=encode_request(request))


class _Transport(SimTransport):
    """Raises the errors of the real transports."""

    def __init__(self, domain):
        super().__init__(domain.kafka, domain.rng, domain.tick, most=8, fair=domain.is_fair)
        self._domain = domain
        self._epochs = {}
        """The number of faults at the time of each partition's last record."""

    def read(self, partition, offset):
        super().read(partition, offset)
        self._epochs.pop(partition, None)

    def _faults(self, partition, cause, since=0):
        return [one for one in self._domain.faults[since:] if (one.source, one.cause) == (partition.source, cause)]

    def _check_range(self, partition):
        position, end = self.positions[partition], self.kafka.end(partition)
        unseen = self._faults(partition, "truncated", self._epochs[partition]) if partition in self._epochs else []
        if position > end or any(one.begin < position for one in unseen):
            cause = OffsetOutOfRangeError({partition[:2]: position})
            raise losses.cut_short({partition: position}, {partition: end}) from cause
        for one in self._faults(partition, "corrupt"):
            if one.begin <= position < one.end:
                raise losses.corrupt(partition, range(position, one.end), "the batch fails its checksum")
        super()._check_range(partition)

    def _take(self, partition):
        ahead = [one.begin for one in self._faults(partition, "corrupt") if one.begin > self.positions[partition]]
        records = super()._take(partition)
        self.positions[partition] = end = min([self.positions[partition], *ahead])
        if records and self._domain.has_epochs:
            self._epochs[partition] = len(self._domain.faults)
        return [record for record in records if record.offset < end]
