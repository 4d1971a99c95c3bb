"""A seeded simulation of one service's replicas through growth, and then a cut link, a lost region or a departure.

    python tests/support/federations/regions.py RUNS [FIRST_SEED]

Every site publishes all the time, also before it joins. The replicas are exports or direct subscribers. They add
a site up to a minute apart, and are killed
while the federation grows or shrinks. The checker compares each replica with the true order, and the replicas that
stopped must be those that the seal's check named. No seal of a lost region may postpone an event that a Service there
would have applied.
"""

import logging
import sys
from collections import Counter
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from federations import checker
from federations.operated import Operated
from totalorder.errors import Contradiction, EventsLost, StateError
from totalorder.sites.core.replicated import is_replicated


def _refusal(command, *arguments, **settings):
    try:
        command(*arguments, **settings)
    except StateError as error:
        return error.what
    return ""


class Replica:
    """The successive processes of one id."""

    def __init__(self, network, name, home, *, is_fixed):
        self.network, self.name, self.home, self.processes = network, name, home, []
        self.settings = {"live": network.rng.random() < 0.7, "initial": "earliest", "start_timeout_s": 60}
        self.settings["fixed"] = self.is_fixed = is_fixed
        self.settings["save_interval_s"] = 0.2  # an acknowledgement that waited would hold up the operator's command
        self.restart(network.members)

    @property
    def process(self):
        return self.processes[-1]

    def restart(self, federation):
        if self.processes:
            self.process.kill() if self.network.rng.random() < 0.6 else self.process.stop()
        home = self.home if self.home in federation.ranks else None
        self.processes.append(self.network.service(self.name, federation, home=home, **self.settings))

    @property
    def got(self):
        return [
            checker.Got(generation, event, is_flagged=at in process.redelivered)
            for generation, process in enumerate(self.processes)
            for at, event in enumerate(process.got)
        ]


class Run:
    def __init__(self, seed):
        self.network = network = Operated(("eu", "us")[: 1 + seed % 2], seed)
        self.rng, self.seen, self.scenario = network.rng, Counter(), (self.cut, self.lose, self.leave)[seed // 2 % 3]
        self.rates = {name: self.rng.choice((0.01, 0.1, 0.4)) for name in network.sites}
        homes = [*network.members.ranks, self.rng.choice(list(network.members.ranks))]
        self.replicas = [
            Replica(network, f"r{at}", home, is_fixed=at < len(homes) - 1) for at, home in enumerate(homes)
        ]
        """One with a fixed home in each region, and one whose home moves."""
        work, network.meanwhile = network.meanwhile, lambda: (self._publish(), work())

    def _publish(self):
        for name, rate in self.rates.items():
            if self.rng.random() < rate:
                self.network.sites[name].publish("a")

    def grow(self, *names):
        network, rng = self.network, self.rng
        grown = network.file(*network.members.ranks, *names)
        network.admin(grown).join(lambda site: None, sealed=True)
        for replica in self.replicas:
            network.rest(rng.choice((0, 0, 1, 1, 5, 5, 60)))
            if replica.is_fixed:
                assert _refusal(network.admin(grown).rejoin, names[0]).startswith("Subscribers lack the site")
                self.seen["early rejoin"] += 1
            replica.restart(grown)

        network.members = grown
        self.replicas += [Replica(network, f"new-{name}", name, is_fixed=True) for name in names]
        for name in names:
            network.admin().rejoin(name, 6_000)
            for _ in range(2):
                network.rest(rng.uniform(0, 6))
                rng.choice(self.replicas).restart(grown)
        network.rest(12)
        self.seen["grown"] += 1

    def cut(self):
        """Isolate one site with its replicas. The operators on both sides try to seal the other side."""
        network, alone = self.network, self.rng.choice(list(self.network.sites))
        rest = [name for name in network.sites if name != alone]
        for replica in self.replicas:
            replica.process.links.cut = set(rest) if replica.home == alone else {alone}
        isolated = {replica.name for replica in self.replicas if replica.home == alone}
        network.rest(2)

        # The isolated replicas' records from before the cut may name a later time, so the operator gives it.
        reads = (
            one.process.consumer.metrics().frontiers_ms[alone] for one in self.replicas if one.name not in isolated
        )
        time_ms = min(reads, default=network.sites[alone].time_ms)
        attempts = [(rest[0], network.sites[rest[0]].time_ms, rest), (alone, time_ms, [alone])]
        sealed = []
        for site, at_ms, unreachable in self.rng.sample(attempts, 2):
            refusal = _refusal(network.admin(cut=unreachable).seal, site, at_ms, absent=set(unreachable) - {site})
            sealed += [] if refusal.startswith("No majority") else [site]
        assert sealed == [alone], f"the seals of {sealed} succeeded"

        network.rest(2)
        for replica in self.replicas:
            replica.process.links.cut = set()
        network.rest(3)
        network.admin().rejoin(alone, 6_000)
        self.seen["cut"] += 1

    def lose(self):
        """Destroy a site whose links fail one after another. Returns the ids that the seal's check names."""
        network, lost = self.network, self.rng.choice(list(self.network.sites.values()))
        for replica in self.rng.sample(self.replicas, len(self.replicas)):
            replica.process.links.cut = {lost.name}
            network.rest(self.rng.choice((0, 0, 0.2, 0.6)))
        return self._seal_lost(lost)

    def lose_within_a_slice(self):
        """Do the same when each replica has read the start of a large slice."""
        network, lost = self.network, self.network.ap
        self.rates.clear()
        network.rest(5)
        for _ in range(1_000):
            lost.publish("a")
        lost.sample()

        while reading := [replica.process for replica in self.replicas if not replica.process.links.cut]:
            network.step()
            for process in reading:
                if process.consumer._source.stream.merge.lanes[lost.name].event_ms == lost.sliced[-1][0]:
                    process.links.cut = {lost.name}
        network.rest(10)
        return self._seal_lost(lost)

    def _seal_lost(self, lost):
        network = self.network
        self.rates[lost.name] = 0
        lost.sample()
        applied_ms = self._applied_ms(lost.name)
        self._destroy(lost)
        network.rest(self.rng.choice((0, 3, 20)))

        admin = network.admin()
        plan = admin.plan_seal(lost.name)
        admin.write_seal(lost.name, plan)
        assert plan.time_ms >= applied_ms, "the seal undoes a confirmed event"
        self.seen["lost"] += 1
        return {effect.id for effect in plan.effects if effect.kind != "unseen"}

    def _applied_ms(self, home):
        """Return the slice time of the newest event of a site that a Service in its region may have applied."""
        exports = [one for one in self.replicas if one.is_fixed]
        peers = [one.process.consumer.position for one in exports if one.home != home]
        applied_ms = 0
        for export in (one for one in exports if one.home == home):
            membership = export.process.consumer._source.stream.directory.membership
            for position in export.process.positions:
                if is_replicated(position, home, peers, membership):
                    applied_ms = max(applied_ms, *(one.last_ms for one in position.cursors if one.site == home))
                    self.seen["replicated"] += 1
                else:
                    self.seen["held back"] += 1
        return applied_ms

    def _destroy(self, site):
        self.network.destroy(site)
        for replica in [one for one in self.replicas if one.is_fixed and one.home == site.name]:
            replica.process.kill()
            self.replicas.remove(replica)

    def leave(self):
        network, leaving = self.network, self.rng.choice(list(self.network.sites.values()))
        self.rates[leaving.name] = 0
        network.rest(1)
        network.admin().leave(leaving.name)

        self._destroy(leaving)
        network.members = network.file(*(network.sites.keys() - {leaving.name}))
        for replica in self.replicas[1:]:
            network.rest(self.rng.choice((0, 1, 5)))
            replica.restart(network.members)
        self.seen["left"] += 1
        return set()

    def run(self):
        network = self.network
        network.rest(3)
        missing = [name for name in network.sites if name not in network.members.ranks]
        for names in [missing] if self.rng.random() < 0.5 else [[name] for name in missing]:
            self.grow(*names)
        expected = self.scenario()
        network.rest(15)
        self.rates.clear()
        network.rest(15)
        self._check(expected)
        return self.seen

    def _check(self, expected):
        sites = self.network.sites.values()
        absences = checker.absences_of(sites)
        facts = checker.facts_of(sites, absences)
        stopped = {replica.name for replica in self.replicas if replica.process.error is not None}
        assert expected is None or stopped == expected, f"{stopped} stopped, but the check named {expected}"

        for replica in self.replicas:
            error = replica.process.error
            assert not any(process.error for process in replica.processes[:-1])
            if isinstance(error, Contradiction) and expected is None:
                assert any(facts[one.event].is_postponed and facts[one.event].slice_ms for one in replica.got)
                self.seen["beyond a seal"] += 1
                continue
            assert error is None or isinstance(error, EventsLost), error
            checker.check_replica(replica.name, replica.got, facts, is_complete=error is None)
            self.seen["complete" if error is None else "short of a seal"] += 1

        if expected is not None and len(stopped) == len(self.replicas):
            (lost,) = (site.name for site in sites if not site.is_reachable)
            times = {facts[one.event].slice_ms for each in self.replicas for one in each.got if one.event[0] == lost}
            assert absences[lost][-1][0] in times, "all replicas stopped, although none was within the seal's slice"
            self.seen["part of a slice"] += 1


def simulate(seed):
    """Run one simulation, and return how often each situation occurred."""
    return Run(seed).run()


if __name__ == "__main__":
    logging.disable()
    totals, failed, first = Counter(), [], int(sys.argv[2]) if len(sys.argv) > 2 else 0
    for seed in range(first, first + int(sys.argv[1])):
        try:
            totals += simulate(seed)
        except Exception as error:
            failed.append(seed)
            print(f"seed {seed}: {error!r:.300}", flush=True)  # noqa: T201
    print(f"{len(failed)} runs failed;", dict(totals))  # noqa: T201
    sys.exit(bool(failed))
