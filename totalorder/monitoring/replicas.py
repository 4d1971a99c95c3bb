"""The replicas of services, from the conditions in their saved positions. It uses no clock and no I/O."""

from dataclasses import dataclass
from typing import Literal

from totalorder.monitoring.observation import Observation
from totalorder.sequencer.wire.condition import ServiceCondition, ServiceState

ConditionState = Literal["differs", "held", "waiting_for_release"]
"""The states that a condition gives a subscription or a federation's id, whose "waiting" has another meaning."""
_STATES: dict[ServiceState, ConditionState] = {"differs": "differs", "held": "held", "waiting": "waiting_for_release"}
_WORST_FIRST = (*_STATES, "serving")


@dataclass(frozen=True, kw_only=True)
class ReplicaStatus:
    """The condition that a replica has saved last. `id` is its subscriber id."""

    id: str
    state: ServiceState
    detail: str
    kept_events: int


def state_of(condition: ServiceCondition | None) -> ConditionState | None:
    """Returns the state that replaces an id's state by its lag, if any."""
    return None if condition is None else _STATES.get(condition.state)


def replica_statuses(now: Observation) -> tuple[ReplicaStatus, ...]:
    """Returns the status of each replica whose subscription has not expired, with the worst first."""
    conditions = [(each.id, each.condition) for each in now.subscriptions if not each.is_expired]
    conditions += [(each.id, each.progress.condition) for each in now.federation_ids if each.progress is not None]

    replicas = (
        ReplicaStatus(id=id_, state=condition.state, detail=condition.detail, kept_events=condition.kept)
        for id_, condition in conditions
        if condition is not None
    )
    return tuple(sorted(replicas, key=lambda each: (_WORST_FIRST.index(each.state), -each.kept_events, each.id)))
