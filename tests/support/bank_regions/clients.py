"""Clients that pay in each region, and read there what has just been written in the others."""

import json
import random
import threading
import time
from collections import Counter
from contextlib import suppress
from http.client import HTTPException
from itertools import count

from bank_regions.replay import Response

_ACCOUNTS = ("ann", "bob", "cy", "di")


class Clients:
    """Two threads for each region. They use the regions in `banks`, and outlast any failure of a bank.

    Each thread pauses for up to `pause_s` between its requests.

    Attributes:
        banks: The server of each region that has clients.
        responses: All responses except "unavailable".
        counts: By region and "paid" or "read", how many of them found the payment.
    """

    def __init__(self, producers, pause_s):
        self.banks, self.responses, self.counts = {}, [], Counter()
        self._producers, self._pause_s, self._numbers = producers, pause_s, count()
        self._stopping, self._failures, self._threads = threading.Event(), [], []
        self._writing = threading.Lock()

    def start(self):
        self._stopping.clear()
        steps = [(region, step) for region in self._producers for step in (self._pay, self._read)]
        self._threads = [threading.Thread(target=self._repeat, args=pair, daemon=True) for pair in steps]
        for thread in self._threads:
            thread.start()

    def stop(self):
        self._stopping.set()
        for thread in self._threads:
            thread.join()

    def check(self):
        if self._failures:
            raise self._failures[0]

    def leave(self, region):
        """Stop using a region. No direct write reaches it afterwards."""
        with self._writing:
            self.banks.pop(region, None)

    def write(self, region):
        """Write a payment to a region's Kafka, and return its id once it is acknowledged."""
        topic, payment = self._new_payment(region)
        self._producers[region].send(topic, json.dumps(payment).encode()).get(60)
        return payment["id"]

    def _new_payment(self, region):
        """Transfers exceed the deposits, so that many outcomes depend on the order."""
        source, target = random.sample(_ACCOUNTS, 2)
        payment = {"id": f"{region}-{next(self._numbers)}", "target": target}
        if random.random() < 0.2:
            return "deposits", payment | {"amount": random.randint(1, 3)}
        return "transfers", payment | {"source": source, "amount": random.randint(1, 30)}

    def _repeat(self, region, step):
        try:
            while not self._stopping.wait(random.uniform(0, self._pause_s)):
                if (bank := self.banks.get(region)) is not None:
                    with suppress(ConnectionError, HTTPException):
                        step(region, bank)
        except BaseException as error:
            self._failures.append(error)

    def _pay(self, region, bank):
        topic, payment = self._new_payment(region)
        self._request(region, bank, "paid", payment["id"], f"/{topic}", payment)

    def _read(self, region, bank):
        """No `sync()` lies between the write and the read, so only the read's own can cover it."""
        if bank.request("/ready")[0] != 200:
            return
        with self._writing:
            name = self.write(random.choice([other for other in list(self.banks) if other != region] or [region]))
        self._request(region, bank, "read", name, f"/payments/{name}")

    def _request(self, region, bank, kind, name, path, body=None):
        began_ms = time.time() * 1000
        code, found = bank.request(path, body)
        assert code in (200, 404, 503), (code, found)
        if code != 503:
            self.responses.append(Response(region, name, found.get("status"), began_ms))
            self.counts[region, kind] += code == 200
