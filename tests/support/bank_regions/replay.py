"""Computes the bank's state from each site's own order, without the merge or an export, and judges the responses."""

import json
import math
from collections import Counter
from typing import NamedTuple


class Response(NamedTuple):
    """What a region said about a payment that Kafka had acknowledged before. `status` is None for "not found"."""

    region: str
    payment: str
    status: str | None
    began_ms: float


class Replay:
    """The order is by time, then by rank, then by the site's own order. A seal moves later events to the rejoin.

    `events` has each site's slice times and values, with the sites in order of rank. `absences` has each site's seals
    and their rejoins, which are infinite for a site that never returned.
    """

    def __init__(self, events, absences):
        self._absences = absences
        self.time_ms, self.postponed, keyed = {}, set(), []
        for rank, (site, own) in enumerate(events.items()):
            for number, (time_ms, value) in enumerate(own):
                payment = json.loads(value)
                for sealed_ms, rejoined_ms in absences.get(site, ()):
                    if sealed_ms < time_ms <= rejoined_ms:
                        time_ms = rejoined_ms
                        self.postponed.add(payment["id"])
                self.time_ms[payment["id"]] = time_ms
                keyed.append(((time_ms, rank, number), payment))

        self.lost = {name for name, time_ms in self.time_ms.items() if time_ms == math.inf}
        self.balances, self.statuses = Counter(), {}
        for _, payment in sorted(keyed, key=lambda pair: pair[0]):
            if payment["id"] not in self.lost:
                self._apply(payment)

    def _apply(self, payment):
        source, amount = payment.get("source"), payment["amount"]
        is_accepted = source is None or self.balances[source] >= amount
        self.statuses[payment["id"]] = "accepted" if is_accepted else "rejected"
        if is_accepted:
            self.balances[payment["target"]] += amount
            if source is not None:
                self.balances[source] -= amount

    def judge(self, response):
        """Return "correct", "stale", "wrong", or the stated limit that excuses the response."""
        if response.status is None:
            is_due = response.payment not in self.postponed or response.began_ms > self.time_ms[response.payment]
            return "stale" if is_due else "not found during a seal"
        if response.status == self.statuses.get(response.payment):
            return "correct"
        final_seals = [sealed for sealed, rejoined in self._absences.get(response.region, ()) if rejoined == math.inf]
        is_beyond = any(self.time_ms[response.payment] > sealed_ms for sealed_ms in final_seals)
        return "undone by the region's loss" if is_beyond else "wrong"
