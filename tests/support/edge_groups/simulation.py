"""A seeded simulation of an edge group: the product's core, journal and gateway over a simulated network and Kafka.

    python tests/support/edge_groups/simulation.py [RUNS [FIRST_SEED]]

One step is one round. Each run draws its size, its loss and its faults from the seed, heals everything, waits until
the group is quiet, and gives the histories to the checker.
"""

import sys
import time
from collections import Counter, defaultdict
from pathlib import Path
from random import Random

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from edge_groups.checker import Delivered, Gap, History, Published, Restart, check, require
from totalorder.edge.core.events import Missed
from totalorder.edge.core.member import Member, MemberSettings
from totalorder.edge.journal import Journal
from totalorder.edge.uplink.gateway import Commit, Connect, Failure, Fence, Gateway, ReadCheckpoint

FAULTS = ("crash", "join", "split", "stall", "wipe", "clocks", "trim", "large", "restarts", "gateway")
_YEAR_US = 365 * 86400 * 10**6
_ACK_STEPS = 7
_STABLE_STEPS = 60


class Kafka:
    """One partition and its checkpoint, with a fencing epoch."""

    def __init__(self):
        self.up, self.epoch, self.checkpoint, self.history = True, 0, None, History("Kafka")

    def fence(self):
        self.epoch += 1
        return self.epoch

    def commit(self, epoch, commit):
        if epoch != self.epoch:
            return False
        self.history.records += [Delivered(tuple(e.place), e.topic, e.value, late) for e, late in commit.records]
        self.checkpoint = commit.checkpoint
        return True


class Host:
    """A machine with a journal, a member that may be down, and an application that reads and acknowledges."""

    def __init__(self, world, number):
        self.world, self.number, self.address = world, number, ("10.0.0.1", 7000 + number)
        self.member = self.journal = self.history = None
        self.inbox = defaultdict(list)
        self.skew_us = self.stalled_until = self.side = 0
        self.keeps_longer = "trim" in world.faults and world.random.random() < 0.25
        self.candidate = "gateway" in world.faults and number < 3

    def start(self):
        world = self.world
        if self.member:
            return
        if self.journal is None:
            self.journal, self.handed, self.acks = Journal(":memory:", "sim"), 0, []
            self.earliest = world.step == 0 or world.random.random() < 0.3
            self.history = History(f"host {self.number} from step {world.step}", lasting=True)
            self.joining = not self.earliest
            world.histories.append(self.history)
        settings = MemberSettings(
            name=f"m{self.number}",
            hold=world.hold,
            retention_rounds=world.retention * (6 if self.keeps_longer else 1),
            from_earliest=self.earliest,
            has_uplink=self.candidate,
        )
        seeds = [host.address for host in world.hosts[:2]]  # The first two hosts also contact themselves.
        self.member = Member(world.random.getrandbits(63), settings, self.journal, world.random, seeds)
        handed = self.journal.take_last_delivered()
        self.redelivered_up_to = self.member.state.deliveries if handed is None else handed
        self.member.commit()
        self.read, self.ticks, self.gateway, self.busy = 0, 0, Gateway(), False
        self.acks = []
        world.changed = world.step

    def stop(self, crash):
        if not self.member:
            return
        if crash or not self.member.state.joined:
            self.journal.rollback()
            durable = [number for ticks, number in self.acks if ticks <= self.ticks - _ACK_STEPS]
        else:
            self.journal.set_last_delivered(max(self.read, self.redelivered_up_to))
            self.member.commit()
            durable = [number for _, number in self.acks]
        self.history.records.append(Restart(crash, max(durable, default=0)))
        self.member = None
        self.inbox.clear()
        self.world.changed = self.world.step

    def wipe(self):
        if self.journal:
            self.stop(crash=True)
            self.journal.close()
            self.history.lasting, self.journal = False, None

    def publish(self):
        world, member = self.world, self.member
        if member and member.can_publish and world.step >= self.stalled_until:
            large = "large" in world.faults and world.random.random() < 0.15
            value = world.random.randbytes(world.random.choice((997, 998, 2500, 20_000)) if large else 8)
            topic = f"t{world.random.randrange(10)}x"
            place = member.publish(topic, value, 10**15 + world.step * 20_000 + self.skew_us)
            member.commit()
            self.history.records.append(Published(tuple(place), topic, value, world.step))

    def tick(self):
        world, member, random = self.world, self.member, self.world.random.random
        arrived = self.inbox.pop(world.step, ())
        if member is None:
            return
        if world.step < self.stalled_until or random() < 0.02:
            self.inbox[world.step + 1][:0] = arrived[:100]
            return
        for datagram in arrived:
            member.receive(*datagram)
        for message, addresses in member.tick():
            for address in addresses:
                world.send(self, world.hosts[address[1] - 7000], (member.source, self.address, message))
        self.ticks += 1
        if self.joining and member.state.joined:
            self.joining, self.history.joined = False, world.step
        if self.read < member.state.deliveries:
            self.consume()
        if self.candidate and member.state.joined and not self.busy and self.ticks % 5 == 0:
            self.uplink()

    def consume(self):
        items = self.member.read(self.read, 20, self.redelivered_up_to)
        for item in items:
            if isinstance(item, Missed):
                avoidable = not item.redelivered and self.world.reachable_journal_has(self, item.source, item.first)
                record = Gap(item.source, item.first, item.last, item.redelivered, avoidable)
            else:
                record = Delivered(tuple(item.place), item.topic, item.value, item.late, item.redelivered)
            self.history.records.append(record)
        self.read = items[-1].number if items else self.member.state.deliveries
        if self.world.random.random() < 0.7:
            self.member.ack(self.read)
            self.acks.append((self.ticks, self.read))

    def uplink(self):
        """Starts the gateway's next action. It takes effect later, even if this host has crashed by then."""
        world, member, gateway = self.world, self.member, self.gateway
        member.set_reachable(gateway.reachable)
        elected = member.elected or world.step < world.false_gateways.get(self.number, 0)
        action = gateway.next_action(world.step / 50, elected=elected, backlog=member.read_for_uplink)
        if action is None:
            return
        epoch, self.busy = getattr(gateway, "sim_epoch", None), True

        def finish():
            kafka, now, failure = world.kafka, world.step / 50, None
            if not kafka.up:
                failure = Failure.OUTAGE
            elif isinstance(action, Connect):
                gateway.connected()
            elif isinstance(action, Fence):
                gateway.sim_epoch = kafka.fence()
                gateway.fenced()
                world.counts["takeovers"] += 1
            elif isinstance(action, ReadCheckpoint):
                gateway.checkpoint_read(kafka.checkpoint)
            elif isinstance(action, Commit) and not kafka.commit(epoch, action):
                failure = Failure.FENCED
                world.counts["fenced commits"] += 1
            elif world.step < world.length and world.random.random() < 0.1:
                failure = Failure.OUTAGE  # The response is lost.
            else:
                gateway.committed(now, action)
            if failure:
                gateway.failed(now, failure, world.random.random())
            if self.member is member:
                self.busy = False
                if not failure and isinstance(action, ReadCheckpoint | Commit):
                    member.report_checkpoint(gateway.checkpoint.vector)

        world.at(world.step + world.random.randint(1, 20 if isinstance(action, Commit) else 5), finish)


class World:
    def __init__(self, seed, *, faults=None, members=None, loss=None, hold=None, length=250, events=60):
        random = self.random = Random(seed)
        self.faults = {f for f in FAULTS if random.random() < (0.15 if f == "restarts" else 0.55)}
        self.faults = self.faults if faults is None else set(faults)
        if {"trim", "gateway"} <= self.faults:
            self.faults.discard("wipe")  # Newcomers that meet only each other cannot know that there is an uplink.
        self.loss = random.choice((0, 0.1, 0.1, 0.3)) if loss is None else loss
        self.hold = hold or random.choice((8, 8, 8, 2))
        self.retention = random.choice((25, 75)) if "trim" in self.faults else 10**6
        self.step = self.changed = 0
        self.length, self.counts, self.histories, self.false_gateways = length, Counter(), [], {}
        self.agenda, self.kafka = defaultdict(list), Kafka()
        self.hosts = [Host(self, number) for number in range(members or random.choice((2, 3, 4, 4, 5, 5, 7)))]
        for host in self.hosts:
            late = "join" in self.faults and host is self.hosts[-1] and host.number > 1
            self.at(random.randrange(30, length) if late else 0, host.start)
        for _ in range(events):
            self.at(random.randrange(10, length), random.choice(self.hosts).publish)
        for fault in sorted(self.faults):
            for _ in range(random.randint(1, 3) if fault in ("crash", "split", "gateway") else 1):
                start = random.randrange(30, length)
                self.plan(fault, random.choice(self.hosts), start, min(length + 50, start + random.randint(1, 220)))

    def at(self, step, action, *args):
        self.agenda[step].append((action, args))

    def plan(self, fault, host, start, end):
        random = self.random
        if fault == "crash":
            self.at(start, host.stop, random.random() < 0.8)
            self.at(end, host.start)
        elif fault == "wipe":
            self.at(start, host.wipe)
            self.at(end, host.start)
        elif fault == "split":
            self.at(start, self.split, [random.randrange(random.choice((2, 3))) for _ in self.hosts])
            self.at(end, self.split, [0] * len(self.hosts))
        elif fault == "stall":
            self.at(start, setattr, host, "stalled_until", end)
        elif fault == "clocks":
            for other in self.hosts:
                other.skew_us = random.randint(-(10**6), 10**6)
            self.at(start, setattr, host, "skew_us", random.choice((-_YEAR_US, _YEAR_US)))
        elif fault == "restarts":  # There are then more sources than one digest or welcome holds.
            for step in range(start // 4 + 25, start // 4 + 90):
                self.at(step, host.stop, True)
                self.at(step, host.start)
                self.at(step, host.publish)
        elif fault == "gateway":
            self.at(start, self.false_gateways.__setitem__, random.randrange(3), end + 100)
            if random.random() < 0.3:
                self.at(start, setattr, self.kafka, "up", False)
                self.at(end, setattr, self.kafka, "up", True)

    def split(self, sides):
        self.changed = self.step
        for host, side in zip(self.hosts, sides, strict=True):
            host.side = side

    def send(self, sender, receiver, datagram):
        draw = self.random.random()
        if sender.side == receiver.side and draw >= self.loss:
            self.counts["datagrams"] += 1
            receiver.inbox[self.step + (receiver.number <= sender.number)].append(datagram)
            if draw > 0.98:  # A duplicate arrives much later.
                receiver.inbox[self.step + self.random.randint(2, 30)].append(datagram)

    def reachable_journal_has(self, asker, source, sequence):
        """Looks into the journals of the hosts that have been connected to `asker` for a while."""
        query = "SELECT 1 FROM sources WHERE source = ? AND ? BETWEEN floor + 1 AND complete"
        return self.step - self.changed > _STABLE_STEPS and any(
            host.journal._db.execute(query, (source, sequence)).fetchone()
            for host in self.hosts
            if host.member and host.side == asker.side and host.stalled_until < self.step - _STABLE_STEPS
        )

    def quiet(self):
        members = [host.member for host in self.hosts]
        vectors = [{s: state.top for s, state in member.log.sources.items() if state.top} for member in members]
        return (
            all(member.state.joined for member in members)
            and all(vector == vectors[0] for vector in vectors)
            and all(host.read == host.member.state.deliveries for host in self.hosts)
            and all(
                state.delivered >= state.complete and (state.uplinked >= state.complete or "gateway" not in self.faults)
                for member in members
                for state in member.log.sources.values()
            )
        )

    def advance(self, steps):
        for _ in range(steps):
            for action, args in self.agenda.pop(self.step, ()):
                action(*args)
            for host in self.hosts:
                host.tick()
            self.step += 1

    def run(self):
        """Returns counts, or raises Violation."""
        try:
            while not (settled := self.step > self.length + 50 and self.step % 10 == 0 and self.quiet()):
                self.advance(1)
                if self.step > self.length + 1500:
                    break
            self.counts += check(self.histories, self.kafka.history if "gateway" in self.faults else None)
            require(settled, "progress", "the group", "it did not become quiet")
            self.check_journals()
            return self.counts
        finally:
            for host in self.hosts:
                if host.journal:
                    host.journal.close()

    def check_journals(self):
        """Without trimming, all replays are sorted and equal, and nothing is missed."""
        if "trim" in self.faults:
            self.counts["trimmed"] += sum(s.floor for host in self.hosts for s in host.member.log.sources.values())
            return
        replays = []
        for host in self.hosts:
            replay, cursor, until = [], {}, host.member.seen_vector(host.read)
            while events := host.member.replay(cursor, until, 25):
                replay += events
                cursor |= {event.place.source: event.place.sequence for event in events}
            replays.append(replay)
            delivered = {record.place for record in host.history.records if isinstance(record, Delivered)}
            require(delivered <= {event.place for event in replay}, "replay", host.history.name, "it lacks events")
        require(all(replay == sorted(replays[0]) for replay in replays), "replay", "the group", "replays differ")
        require(not self.counts["missed"], "nothing missing", "the group", "events were missed without trimming")


def main(runs=1000, first=0):
    totals, failures, started = Counter(), 0, time.process_time()
    for seed in range(first, first + runs):
        world = World(seed)
        try:
            totals += world.run()
        except Exception as error:
            failures += 1
            sys.stdout.write(f"seed {seed} ({', '.join(sorted(world.faults))}): {error!r}\n")
    cost = (time.process_time() - started) / runs
    sys.stdout.write(f"{runs} runs, {failures} failed, {cost:.3f} s of CPU each\n{dict(sorted(totals.items()))}\n")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(*map(int, sys.argv[1:])))
