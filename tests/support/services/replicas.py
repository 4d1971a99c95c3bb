"""Replicas of a ledger with an own topic, and a steady load for them."""

import itertools
import threading
from contextlib import ExitStack, contextmanager

from waiting import wait_until

import totalorder as to
from services.running import Base, deposit, running

OWN_TOPIC = "ledger.own"


class Replicas(ExitStack):
    """Runs services in threads. `domain` has the attributes `domain` and `bootstrap_servers`."""

    def __init__(self, domain, *, topic="events", own_topic=OWN_TOPIC):
        super().__init__()
        self._domain = domain
        self._topic = topic
        self._own_topic = own_topic
        self._stacks = {}

    def service(self, replica, url, handler=deposit, *, name="ledger", **options):
        where = {"domain": self._domain.domain, "bootstrap_servers": self._domain.bootstrap_servers}
        options = {"models": Base, "create_tables": True, "own_topic": self._own_topic} | where | options
        service = to.Service(name, database=url, replica=replica, **options)
        service.on(self._topic)(handler)
        return service

    def start(self, replica, url, handler=deposit, **options):
        """Return once the replica has caught up."""
        service = self.service(replica, url, handler, **options)
        self._stacks[replica] = self.enter_context(ExitStack())
        self._stacks[replica].enter_context(running(service))
        wait_until(lambda: service.ready, f"the replica {replica} has caught up", bound_s=120)
        return service

    def stop(self, replica):
        self._stacks[replica].close()


@contextmanager
def under_load(publish):
    """Call `publish` with a deposit every few milliseconds. The accounts are named "busy0" to "busy19"."""
    is_over = threading.Event()

    def run():
        for number in itertools.count():
            publish({"to": f"busy{number % 20}", "amount": 1})
            if is_over.wait(0.005):
                return

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield
        assert thread.is_alive()
    finally:
        is_over.set()
        thread.join()
