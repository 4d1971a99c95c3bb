"""What `totalorder service compare` and `switch` do."""

import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from typing import Any

from totalorder.errors import StateError
from totalorder.service.bookkeeping.own_topic import SWITCH
from totalorder.service.commands.channel import Report, open_channel
from totalorder.service.comparison.hashes import Findings, Selection, Sums, find_differences
from totalorder.subscriber.validation import check_seconds

TIMEOUT_S = 30.0


@dataclass(frozen=True, kw_only=True)
class Comparison:
    """The result of `compare`."""

    replicas: Mapping[str, Report]
    """The report of each expected replica to the roll call, or else its failure."""
    findings: Findings

    @property
    def verdict(self) -> str:
        """One of "equal", "different" and "incomplete". Equality needs all replicas, and at least two."""
        if self.findings.tables:
            return "different"
        is_complete = len(self.findings.rows) == len(self.replicas) > 1
        return "equal" if is_complete else "incomplete"


def compare(name: str, topic: str | None = None, *, timeout_s: float = TIMEOUT_S, **where: Any) -> Comparison:
    """Compare the tables of a service's replicas, and find the keys that differ.

    Args:
        name: The service's name.
        topic: Its own topic, if it has one.
        timeout_s: For how long a replica may send nothing. One that is hashing reports its progress.
        **where: Arguments of `open_channel`, such as `domain` and `bootstrap_servers`, or `federation`.

    Raises:
        SettingsError: The domain, the topic or the service is unknown.
        BrokerUnavailable: A cluster is unreachable.
    """
    check_seconds("--timeout", timeout_s)
    with open_channel(name, topic, **where) as channel:
        replicas = channel.request(dict.fromkeys(channel.replicas), timeout_s)
        called_at = time.monotonic()

        def request(selection: Selection) -> dict[str, Sums]:
            # Each replica read its clock before `called_at`, by up to one timeout.
            lifetime_ms = round((time.monotonic() - called_at + 2 * timeout_s) * 1_000)
            expiries = {each.replica: each.clock_ms + lifetime_ms for each in replicas.values() if not each.failure}
            if len(expiries) < 2:
                return {}

            reports = channel.request(expiries, timeout_s, **asdict(selection))
            replicas.update({replica: report for replica, report in reports.items() if report.failure})
            return {replica: dict(report.sums) for replica, report in reports.items() if report.sums}

        findings = find_differences(request)
    return Comparison(replicas=replicas, findings=findings)


def switch(
    name: str, topic: str | None, rules: int, *, force: bool = False, timeout_s: float = TIMEOUT_S, **where: Any
) -> dict[str, Report]:
    """Make all replicas apply these rules from one event on. If they already do, publish nothing.

    Args:
        name: The service's name.
        topic: Its own topic, if it has one.
        rules: The number of the rules.
        force: Whether to switch although some replicas do not respond or lack the code. They wait at the switch.
        timeout_s: How long to wait for the replicas, before the switch and again after it.
        **where: As for `compare`.

    Returns:
        The newest report of each replica. Those that have confirmed the switch have these `rules`.

    Raises:
        StateError: The replicas are not ready. No switch was published. `compare` has further errors.
    """
    check_seconds("--timeout", timeout_s)
    with open_channel(name, topic, **where) as channel:
        before = channel.request(dict.fromkeys(channel.replicas), timeout_s)
        in_force = max(report.rules for report in before.values())
        if in_force > rules:
            what = f"Cannot switch back: the rules {in_force} are in force"
            raise StateError(what, remedy=f"To undo a change, deploy the old behavior as the rules {in_force + 1}")
        if in_force == rules:
            return before

        ready = [replica for replica, report in before.items() if report.known_rules >= rules]
        if not ready or (len(ready) < len(before) and not force):
            raise _not_ready([report for report in before.values() if report.replica not in ready], rules, ready)

        channel.publish(SWITCH, rules=rules)
        return before | channel.request(dict.fromkeys(ready), timeout_s)


def _not_ready(reports: list[Report], rules: int, ready: list[str]) -> StateError:
    reasons = [f"{each.replica}: {each.failure or f'Its code has rules={each.known_rules}'}" for each in reports]
    remedy = f"Run code with rules={rules} on every replica, and end the subscriptions of abandoned ones"
    if ready:
        remedy += ". With --force, these replicas wait at the switch until they have that code"
    return StateError(f"Not ready for the rules {rules}. {'. '.join(reasons)}", remedy=remedy)
