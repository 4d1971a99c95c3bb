"""A member's status, and the warnings that follow from it."""

import logging
import time
from collections import deque
from collections.abc import Mapping
from typing import Any

from totalorder.common.user_input import format_address
from totalorder.edge.core.member import Member
from totalorder.edge.datagrams import DatagramCodec
from totalorder.edge.directory import STATUS_VERSION
from totalorder.edge.network import Network
from totalorder.edge.settings import NodeSettings

LOG = logging.getLogger("totalorder.edge")

_REPEAT_S = 60.0
_CLOCK_AHEAD_S = 60.0
_SOCKET_COUNTS = ("sent", "received", "bytes_sent", "bytes_received", "unsent")
_CODEC_COUNTS = ("rejected", "replayed", "unreadable")


class Monitor:
    """Describes a running member, and logs each of its problems at most once a minute."""

    def __init__(self, settings: NodeSettings, member: Member, network: Network, codec: DatagramCodec) -> None:
        self._settings, self._member, self._network, self._codec = settings, member, network, codec
        self._started = time.monotonic()
        self._warned: dict[str, float] = {}
        self._sizes: deque[tuple[float, int]] = deque(maxlen=60)
        self._peers: set[str] = set()
        self.uplink: Mapping[str, str | int | float | bool | None] | None = None

    def warn(self, kind: str, message: str, *args: object) -> None:
        """Log a warning unless one of this kind was logged within the last minute."""
        now = time.monotonic()
        if now - self._warned.get(kind, -_REPEAT_S) >= _REPEAT_S:
            self._warned[kind] = now
            LOG.warning(message, *args)

    def check(self) -> None:
        """Sample the journal's size, and log changes of membership and current problems. Call this once a second."""
        self._sizes.append((time.monotonic(), self._member.used_bytes))
        peers = {peer.name for peer in self._member.membership.live() if peer.name}
        for label, names in (("Members connected", peers - self._peers), ("Members unreachable", self._peers - peers)):
            if names:
                LOG.info("%s: %s", label, ", ".join(sorted(names)))
        self._peers = peers
        for kind, problem in self._problems().items():
            self.warn(kind, "%s", problem)

    def _clock_ahead_s(self) -> float:
        return max(0.0, self._member.state.clock / 1e6 - time.time())

    def _problems(self) -> dict[str, str]:
        member, problems = self._member, {}
        seeds = member.membership.other_seeds()
        if seeds and not member.membership.live() and time.monotonic() - self._started > 1.5:
            problems["alone"] = (
                f"No other member responds: tried {', '.join(map(format_address, seeds))}. This member works alone and "
                "keeps trying. Check the addresses, the firewall (UDP), the group's name and the key."
            )
        if (ahead := self._clock_ahead_s()) > _CLOCK_AHEAD_S:
            problems["clock"] = (
                f"Clocks differ: the group's time is {ahead:,.0f} s ahead of this machine's. The order is not "
                "affected, but places do not show the real time. Check the clocks of all members."
            )
        if member.full:
            unacked = any(state.acked < state.delivered for state in member.log.sources.values())
            needs = ["are not in Kafka"] * (member.state.uplink and self._backlog() > 0)
            needs += ["are not acknowledged"] * unacked
            problems["full"] = (
                f"Journal is full: it holds {member.used_bytes / 2**20:,.1f} MB of events that "
                f"{' or '.join(needs) or 'are too recent to delete'}. Publishing waits"
                f"{'' if member.accepting else ', and so does receiving'}. Fix that, or raise the limit."
            )
        if self._network.faults.loss or self._network.faults.block:
            problems["faults"] = "Fault injection is on: this member drops datagrams on purpose."
        return problems

    def _backlog(self) -> int:
        return sum(max(0, state.complete - state.uplinked) for state in self._member.log.sources.values())

    def _full_in_s(self) -> int | None:
        """Estimate when the journal will be full of events that wait for Kafka, from the last minute's growth."""
        if len(self._sizes) < 5 or not self._member.state.uplink or self._member.membership.gateway():
            return None
        (start, before), (end, used) = self._sizes[0], self._sizes[-1]
        free = max(0, self._member.settings.journal_bytes - used)
        return round(free * (end - start) / (used - before)) if used > before else None

    def status(self) -> dict[str, Any]:
        """Return the member's status as values that JSON can hold."""
        member, gateway = self._member, self._member.membership.gateway()
        names = [peer.name or format_address(peer.address) for peer in member.membership.live()]
        return {
            "version": STATUS_VERSION,
            "time": round(time.time(), 3),
            "monotonic_s": time.monotonic(),
            "group": self._settings.group,
            "member": member.settings.name,
            "source": f"{member.source:016x}",
            "address": format_address(self._network.address),
            "members": sorted([member.settings.name, *names]),
            "gateway": gateway[0] if gateway else None,
            **{name: member.counts[name] for name in ("published", "delivered", "late", "missed")},
            "uplink_backlog": self._backlog() if member.state.uplink else None,
            "uplink": None if self.uplink is None else dict(self.uplink),
            "journal_bytes": member.used_bytes,
            "journal_limit_bytes": member.settings.journal_bytes,
            "journal_full_in_s": self._full_in_s(),
            "clock_ahead_s": round(self._clock_ahead_s(), 3),
            "datagrams": {name: self._network.counts[name] for name in _SOCKET_COUNTS}
            | {name: self._codec.counts[name] for name in _CODEC_COUNTS},
            "problems": list(self._problems().values()),
        }
