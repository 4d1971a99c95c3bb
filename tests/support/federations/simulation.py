"""A seeded simulation of whole federations: the real subscribers and `totalorder sites`, on simulated sites.

    python tests/support/federations/simulation.py RUNS [FIRST_SEED]

Jobs stop, links fail, clocks jump by a year, and sites are sealed and rejoined. Subscribers crash inside any call,
overlap with their successors and change their topics. At the end everything heals, and the checker judges.
"""

import json
import logging
import math
import sys
from collections import Counter
from operator import itemgetter
from pathlib import Path

if __name__ == "__main__":
    sys.path[0] = str(Path(__file__).parents[1])

from federations import checker
from federations.linked import LinkedSubscriber
from federations.network import Killed, Network, SimAdmin, SimLinks
from totalorder.errors import (
    BrokerUnavailable,
    Contradiction,
    Fenced,
    SequencerUnavailable,
    SettingsError,
    StateError,
)
from totalorder.sites.core.saved import key_prefix
from totalorder.subscriber.event import Lost

YEAR_MS = 31_536_000_000
_REFUSALS = ("Site is sealed", "Cannot add another site", "Position unknown")


class Process:
    def __init__(self, links):
        self.links, self.subscriber, self.is_busy, self.generation = links, None, True, 0


class Application:
    """The processes of one subscriber id."""

    def __init__(self, run, name):
        rng = self.rng = run.network.rng
        self.run, self.name, self.network = run, name, run.network
        self.history, self.processes, self.has_failed = checker.History(), [], False
        self._started = {}
        """The moment at which each process was started, by its nonce."""
        self.settings = {
            "live": rng.random() < 0.4,
            "wait_for": "all" if rng.random() < 0.15 else "own",
            "save_interval_s": rng.choice((0, 0, 1.0)),
            "max_buffered": rng.choice((1, 4, 1000)),
        }
        if rng.random() < 0.25:
            self.settings |= rng.choice(({"max_wait_ms": 300}, {"max_buffered_events": 2}))
        self.is_tolerant = len(self.settings) > 4
        self.topics = self._choose()

    def _choose(self, keep=None):
        sites = self.rng.sample(list(self.network.sites), self.rng.randint(1, len(self.network.sites)))
        chosen = {(site, topic) for site in sites for topic in self.rng.sample("abc", self.rng.randint(1, 3))}
        return frozenset(chosen | ({keep} if keep else set()))

    def _request(self, topics, call):
        request = checker.Request(topics, self.network.next_moment())
        self.history.requests.append(request)
        try:
            result = call([f"{site}/{topic}" for site, topic in sorted(topics)])
        finally:
            request.ended = self.network.next_moment()
        self.topics, request.has_returned = topics, True
        return result

    def _attempt(self, process, action):
        process.is_busy = True
        try:
            action(process)
            process.is_busy = False
            return
        except (Killed, Fenced, BrokerUnavailable, SequencerUnavailable) as error:
            self.run.seen[type(error).__name__] += 1
        except (SettingsError, StateError) as error:
            if not error.what.startswith(_REFUSALS):
                raise
        except Contradiction as error:
            is_beyond = error.what.startswith("Delivered beyond a seal") and self._went_beyond_a_seal()
            if not is_beyond and not (error.what.startswith("Event arrived after") and self.run.has_late_rejoin):
                raise
            self.has_failed = True
            self.run.seen["beyond a seal"] += 1
        self._end(process)

    def _went_beyond_a_seal(self):
        sites, absences = self.network.sites, self.run.absences()
        times = ((site, sites[site].sliced[g - 1][0]) for site, g in (one.event for one in self.history.got))
        return any(time_ms > gone for site, time_ms in times for gone, _ in absences.get(site, ()))

    def _end(self, process):
        process.links.close()
        self.processes.remove(process)

    def start(self, *, is_calm=False):
        process = Process(SimLinks(self.network, live=self.settings["live"]))
        process.links.is_doomed = not is_calm and self.rng.random() < 0.15
        self.processes.append(process)
        self.newest = process
        self._attempt(process, lambda _: self._start(process, is_calm))

    def _is_cut_off(self, topics):
        """Whether these sites are sealed, and the id's home is unknown there. seals.md rules out that start."""
        prefix, sites = key_prefix(self.network.federation.name, self.name), {site for site, _ in topics}
        found = {name: [*map(json.loads, site.read_all(prefix).values())] for name, site in self.network.sites.items()}
        age = itemgetter("generation", "nonce", "counter")
        newest = max((record for records in found.values() for record in records), key=age, default=None)
        known = sites.union(*(record["sites"] for site in sites for record in found[site]))
        return newest is not None and newest["home"] not in known and all(map(self.run._is_sealed, sites))

    def _start(self, process, is_calm):
        topics, started = self.topics, self.network.next_moment()
        if not is_calm and self.rng.random() < 0.3:
            topics = self._choose(keep=self.rng.choice(sorted(topics)))
            if self._is_cut_off(topics):
                topics = self.topics
        timeouts = {"start_timeout_s": 60 if is_calm else 4, "outage_timeout_s": 3}
        common = {"id": self.name, "federation": self.network.federation, "links": process.links, "on_lost": "skip"}
        common["nonce"] = f"{self.rng.getrandbits(40):x}"
        self._started[common["nonce"]] = started
        process.subscriber = self._request(
            topics, lambda names: LinkedSubscriber(names, **common, **timeouts, **self.settings)
        )
        process.generation = process.subscriber._source.subscription.ownership.process
        self.run.seen["overlap"] += len(self.processes) > 1

    def starts(self):
        """The start of each process that has saved. It has taken over, even if its start failed afterwards."""
        savers = set().union(*(site.savers for site in self.network.sites.values()))
        return {process: self._started[process[1]] for process in savers if process[1] in self._started}

    def act(self):
        idle, chance = [process for process in self.processes if not process.is_busy], self.rng.random()
        if self.has_failed:
            return
        if chance < (0.01 if self.processes else 0.3):
            self.start()
        elif idle:
            process = self.rng.choice(idle)
            if chance < 0.02:
                process.links.is_doomed = True
                self._attempt(process, self._poll if self.rng.random() < 0.5 else self._change)
                if process in self.processes:
                    self._end(process)
            elif chance < 0.027:
                self._attempt(process, lambda process: process.subscriber.close())
                if process in self.processes:
                    self._end(process)
            elif chance < 0.04 and len(self.processes) == 1:
                self._attempt(process, self._change)
            else:
                self._attempt(process, self._poll)

    def _change(self, process):
        self._request(self._choose(keep=self.rng.choice(sorted(self.topics))), process.subscriber.subscribe)
        self.run.seen["change"] += 1

    def _poll(self, process, *, acks=0.6):
        subscriber, seen = process.subscriber, self.run.seen
        membership = subscriber._source.stream.directory.membership
        known = {site: len(membership.absences(site)) for site in self.network.sites}
        batch = list(subscriber.poll_batch(self.rng.choice((1, 2, 100))))
        assert subscriber.metrics().buffered_events <= 3 * (10 * self.settings["max_buffered"] + 51)
        for event in batch:
            if isinstance(event, Lost):
                self.history.gaps.append((event.site, event.first_offset, event.last_offset))
                seen["gap"] += 1
                continue
            is_late, name = event.tag == "out_of_order", (event.site, int(event.value))
            assert self.is_tolerant or not is_late
            assert event.tag is not None or not event.redelivered
            moment = self.network.next_moment()
            self.history.got.append(checker.Got(process.generation, name, is_late, event.redelivered, moment))
            self.run.note_delivery(self, process, name, known[event.site])
            seen.update(["delivered", event.tag or "untagged"])
        if batch and self.rng.random() < acks:
            subscriber.ack(event := self.rng.choice(batch))
            is_saved = process is self.newest and not self.settings["live"] and not self.settings["save_interval_s"]
            if is_saved and not isinstance(event, Lost):
                name = (event.site, int(event.value))
                self.history.saved.append((process.generation, name, self.network.next_moment()))

    def finish(self):
        """Deliver everything that is pending, in a process that may be new."""
        if not self.has_failed and (len(self.processes) != 1 or not self.history.requests[-1].has_returned):
            self.start(is_calm=True)
        end_ms = max(site.time_ms for site in self.network.sites.values())
        for _ in range(3_000):
            if self.has_failed:
                return
            if not self.processes:
                self.start(is_calm=True)
                continue
            process = self.processes[-1]
            process.links.cut, process.links.is_doomed = set(), False
            if process.subscriber._source.stream.merge.complete_ms >= end_ms:
                return
            self.network.step()
            self._attempt(process, self._poll)
        raise AssertionError(f"{self.name} hangs: {self.processes[-1].subscriber.metrics()}")


class Run:
    def __init__(self, seed):
        self.network = Network(("eu", "us", "ap")[: 2 + seed % 2], seed)
        self.rng, self.seen, self.depth = self.network.rng, Counter(), 0
        self._admin().join(lambda site: None)
        self.applications = [Application(self, f"s{number}") for number in range(3)]
        self.causes, self.unaware = [], set()
        self.seals, self.is_administering, self.has_late_rejoin = self.rng.random() < 0.5, False, False

    def _admin(self):
        return SimAdmin(self.network.federation, SimLinks(self.network), timeout_s=3)

    def absences(self):
        return checker.absences_of(self.network.sites.values())

    def note_delivery(self, application, process, event, known):
        """React to some deliveries by publishing, and remember what the process knew of the site's seals."""
        subscriber = process.subscriber
        self.unaware.add((application.name, event, known))
        if not application.is_tolerant and self.depth and self.rng.random() < 0.2:
            site = self.rng.choice(sorted(subscriber.metrics().frontiers_ms))
            self.causes.append((event, self.network.sites[site].publish(self.rng.choice("abc"))))

    def _meanwhile(self):
        rng, chance = self.rng, self.rng.random()
        site = rng.choice(list(self.network.sites.values()))
        for _ in range(rng.choice((0, 0, 0, 1, 1, 4))):
            site.publish(rng.choice("abc"))
        if chance < 0.015:
            setattr(site, rng.choice(("is_sampling", "is_stamping", "is_reachable")), False)
        elif chance < 0.1 and not (self._is_sealed(site.name) and rng.random() < 0.7):
            site.is_sampling = site.is_stamping = site.is_reachable = True
        elif chance < 0.105:
            site.skew_ms += rng.choice((-YEAR_MS, -3_000, 200, 3_000, YEAR_MS))
        elif chance < 0.14 and self.network.links:
            links = rng.choice(self.network.links)
            links.cut = set() if links.cut or rng.random() < 0.5 else {site.name}
        if self.depth < 3 + self.is_administering:
            self.depth += 1
            if self.seals and chance > 0.98 and not self.is_administering:
                self._administer(site)
            for application in self.applications if self.depth < 3 + self.is_administering else ():
                application.act()
            self.depth -= 1

    def _is_sealed(self, site):
        return any(back == math.inf for _, back in self.absences().get(site, ()))

    def _would_seal_both_sides(self, site):
        """Whether this is the last unsealed site, and the command cannot ask it. seals.md rules out that seal."""
        unsealed = [name for name in self.network.sites if not self._is_sealed(name)]
        return unsealed == [site.name] and not site.is_reachable

    def _administer(self, site, *, must=False):
        """Seal or rejoin a site. An operator repeats a command that fails halfway, with the links restored."""
        self.is_administering, was_sealed, before = True, self._is_sealed(site.name), self.absences()
        site.is_sampling = was_sealed or self.rng.random() < 0.3
        site.is_reachable = was_sealed or self.rng.random() < 0.4
        end = self.network.now + (0 if was_sealed else self.rng.choice((0, 7, 7)))
        while self.network.now < end:
            site.is_sampling = False
            self.network.step()
        while not self._would_seal_both_sides(site):
            try:
                admin = self._admin()
                admin.rejoin(site.name, 6_000) if was_sealed else admin.seal(site.name, force=True)
                self.seen["rejoin" if was_sealed else "seal"] += 1
                break
            except (BrokerUnavailable, SettingsError, StateError) as error:
                if error.what.startswith("Rejoin announced too late"):
                    self.has_late_rejoin = True
                    break
                if self.absences() == before and not must:
                    break
                self.has_late_rejoin |= was_sealed
                for other in self.network.sites.values():
                    other.is_reachable |= other is not site or was_sealed
        self.is_administering = False

    def run(self):
        network = self.network
        network.meanwhile = self._meanwhile
        while network.now < 25:
            network.step()
        network.meanwhile = lambda: None
        for site in network.sites.values():
            site.is_sampling = site.is_stamping = site.is_reachable = True
        for site in network.sites.values():
            if self._is_sealed(site.name):
                self._administer(site, must=True)
        last_ms = max((back for pairs in self.absences().values() for _, back in pairs), default=0)
        for site in network.sites.values():
            site.time_ms = max(site.time_ms, last_ms)
            site.sample()
        for application in self.applications:
            application.finish()
        self._check()
        return self.seen

    def _check(self):
        absences = self.absences()
        facts = checker.facts_of(self.network.sites.values(), absences)
        orders = {}
        for application in self.applications:
            name, history = application.name, application.history
            history.starts = application.starts()
            assert not checker.unflagged_repeats(history.got), f"{name} repeats an event without a flag"
            checker.check_subscribed(name, history, facts)
            if not application.has_failed:
                checker.check_complete(name, history, facts)
            if not absences:
                checker.check_saved(name, history)
            # An event that was delivered before its process had read the seal is outside the guarantee.
            history.got = [one for one in history.got if not self._is_beyond(name, one.event, facts, absences)]
            checker.check_order(name, history, facts)
            orders[name] = checker.first_deliveries(checker.without_latecomers(history, facts))
            self.seen["postponed"] += sum(facts[event].is_postponed for event in orders[name])
        assert not checker.disagreements(orders)
        for cause, effect in self.causes:
            is_absent = any(gone >= facts[effect].slice_ms for gone, _ in absences.get(effect[0], ()))
            assert facts[cause].key < facts[effect].key or facts[cause].is_postponed or is_absent, (cause, effect)
        self.seen["cause"] += len(self.causes)

    def _is_beyond(self, name, event, facts, absences):
        seals = sum(gone < facts[event].slice_ms for gone, _ in absences.get(event[0], ()))
        return facts[event].is_postponed and any((name, event, known) in self.unaware for known in range(seals))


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
