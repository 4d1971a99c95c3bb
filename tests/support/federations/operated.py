"""Simulated sites with an operator, for tests of `totalorder sites` and of what subscribers see afterwards."""

from dataclasses import replace
from unittest import mock

import totalorder as to
from federations.linked import LinkedReader, LinkedSubscriber
from federations.network import Network, SimAdmin, SimLinks
from totalorder.sites.core.saved import Process, Saved, encode_saved, key_of, key_prefix
from totalorder.sites.session import subscription


class Service:
    """A subscriber that acknowledges each event. `got` has the events, and `error` what stopped it."""

    def __init__(self, consumer, links):
        self.consumer, self.links, self.got, self.error = consumer, links, [], None
        self.is_running, self.is_busy = True, False
        self.positions = []
        """The position after each event."""
        self.redelivered = set()
        """The indexes into `got` of the events with that flag."""

    def work(self):
        if not self.is_running or self.is_busy:
            return
        self.is_busy = True
        try:
            while (event := self.consumer.poll()) is not None:
                self.redelivered |= {len(self.got)} if event.redelivered else set()
                self.got.append((event.site, None if isinstance(event, to.Lost) else int(event.value)))
                self.positions += [] if isinstance(event, to.Lost) else [event.position]
                if isinstance(self.consumer, to.Subscriber):
                    self.acknowledge(event)
        except to.Error as error:
            self.error, self.is_running = error, False
        self.is_busy = False

    def acknowledge(self, event):
        self.consumer.ack(event)

    def stop(self):
        self.is_running = False
        self.consumer.close()

    def kill(self):
        self.is_running = False
        self.links.close()


class Operated(Network):
    """Sites of which `members` have joined. Its services work whenever time passes, also during a command."""

    def __init__(self, members=("eu", "us", "ap"), seed=1):
        super().__init__(seed=seed)
        self.eu, self.us, self.ap = self.sites.values()
        self.services, self.meanwhile = [], self._work
        self.members = self.file(*members)
        if members:
            self.admin(self.members).join(lambda site: None)

    def _work(self):
        for service in self.services:
            service.work()

    def file(self, *names):
        sites = tuple(site for site in self.federation.sites if site.name in names)
        return replace(self.federation, sites=sites) if sites else None

    def admin(self, federation=None, *, cut=()):
        links = SimLinks(self)
        links.cut = set(cut)
        return SimAdmin(federation or self.members, links, timeout_s=3)

    def service(self, name, federation=None, topics=("a",), *, live=True, fixed=False, **settings):
        """Start a subscriber, or without a name a Reader. With `fixed`, it is a standby that has won its election."""
        links = SimLinks(self, live=live)
        settings = {"federation": federation or self.members, "outage_timeout_s": 5, "live": live} | settings
        if name is None:
            consumer = LinkedReader(topics, links=links, **settings)
        else:
            ownership = subscription.FixedOwnership if fixed else subscription.MovingOwnership
            settings |= {"id": name, "nonce": f"{self.next_moment():x}", "receipts": False}
            with mock.patch.object(subscription, "MovingOwnership", ownership):
                consumer = LinkedSubscriber(topics, links=links, **settings)
        self.services.append(Service(consumer, links))
        return self.services[-1]

    def claim_fixed(self, name, home):
        """Leave the claims that an id with a fixed home writes at its first start."""
        claim = Saved(process=Process(1, "n"), counter=1, home=home, sites=(home,), progress=None, fixed=True)
        for site in self.sites.values():
            site.write(name, key_of(key_prefix(self.federation.name, name), claim.process), encode_saved(claim))

    def rest(self, seconds):
        end = self.now + seconds
        while self.now < end:
            self.step()

    def publish(self, *sites, topic="a"):
        for site in sites:
            site.publish(topic)
            self.rest(1)

    def destroy(self, site):
        site.is_sampling = site.is_stamping = site.is_reachable = False

    def records(self):
        return {name: list(site.members) for name, site in self.sites.items()}
