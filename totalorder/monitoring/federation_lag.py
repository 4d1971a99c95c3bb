"""Decides from a federation id's saved progress whether it keeps up, and if not, why. It uses no clock and no I/O.

One site cannot count another's events, so the lag is a time: how far this site's slice log is past the id's position.
A running process advances that position on idle topics too, so a stopped one does not look like a quiet one.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Literal

from totalorder.monitoring.observation import FederationId, FederationProgress, Observation
from totalorder.monitoring.replicas import ConditionState, state_of

SAVE_S = 5.0
"""How often a running process saves its record. It is added to the permitted lag."""
_MISSED_SAVES = 3

FederationState = Literal["ok", "waiting", "slow", "stopped", "unknown", ConditionState]


@dataclass(frozen=True, kw_only=True)
class FederationIdStatus:
    """A subscriber or an export of a federation. Unknown values are None.

    Attributes:
        state: "ok" unless it lags. Then it is "stopped" if no process saves, "waiting" if it has finished all that it
            could read of `slowest_site`, and else "slow". It is "unknown" if its record or the slice log is unreadable.
            The condition of a service's replica replaces these.
        slowest_site: The site that it had read least far when it saved, apart from those that a seal let it pass.
    """

    id: str
    federation: str
    state: FederationState
    lag_s: float | None = None
    slowest_site: str | None = None
    saved_age_s: float | None = None
    home: str | None = None
    generation: int | None = None
    topics: tuple[str, ...] = ()


def federation_statuses(now: Observation, max_lag_s: float) -> tuple[FederationIdStatus, ...]:
    """Returns the status of each id, with the most lag first."""
    return tuple(sorted(_statuses(now, max_lag_s), key=lambda each: (-(each.lag_s or 0), each.id)))


def _statuses(now: Observation, max_lag_s: float) -> Iterator[FederationIdStatus]:
    for found in now.federation_ids:
        if found.progress is None:
            yield FederationIdStatus(id=found.id, federation=found.federation, state="unknown")
        else:
            yield _status(found, found.progress, now, max_lag_s)


def _status(
    found: FederationId, progress: FederationProgress, now: Observation, max_lag_s: float
) -> FederationIdStatus:
    awaited = {site: read_ms for site, read_ms in progress.read_ms.items() if read_ms >= progress.complete_ms}
    slowest = min(awaited, key=awaited.__getitem__, default=None)
    lag_s = None if now.slice_ms is None else max(0, now.slice_ms - progress.complete_ms) / 1000

    state: FederationState
    if lag_s is None:
        state = "unknown"
    elif lag_s <= max_lag_s + SAVE_S:
        state = "ok"
    elif _newest_write_ms(now) - progress.saved_ms > 1000 * _MISSED_SAVES * SAVE_S:
        state = "stopped"
    elif slowest is not None and awaited[slowest] <= progress.complete_ms + 1:
        state = "waiting"
    else:
        state = "slow"

    return FederationIdStatus(
        id=found.id,
        federation=found.federation,
        state=state_of(progress.condition) or state,
        lag_s=lag_s if progress.complete_ms else None,  # A start at the earliest event has no time yet.
        slowest_site=slowest,
        saved_age_s=max(0, now.time_ms - progress.saved_ms) / 1000,
        home=progress.home,
        generation=progress.generation,
        topics=progress.topics,
    )


def _newest_write_ms(now: Observation) -> int:
    """Returns the timestamp of the slice log's last record, which does not depend on this machine's clock."""
    beat = now.heartbeat
    if beat is None:
        return now.time_ms
    return beat.standby_ms or (beat.job[1] if beat.job else now.time_ms)
