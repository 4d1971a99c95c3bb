"""Total notification ordering on Kafka: any two subscribers deliver their common events in one order.

This module exports the public API. Each name loads on first use, so `import totalorder` is fast and needs neither
Spark nor a Kafka client.
"""

import sys
import warnings
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import ModuleType
from typing import TYPE_CHECKING

from totalorder import _native

if TYPE_CHECKING:
    from totalorder import cdc as cdc, spark as spark
    from totalorder.edge import (
        EdgeEvent as EdgeEvent,
        EdgeGroup as EdgeGroup,
        Missed as Missed,
        Place as Place,
        Uplink as Uplink,
    )
    from totalorder.errors import (
        AlreadyDone as AlreadyDone,
        BrokerUnavailable as BrokerUnavailable,
        Contradiction as Contradiction,
        Defect as Defect,
        EnvironmentProblem as EnvironmentProblem,
        Error as Error,
        EventRejected as EventRejected,
        EventsLost as EventsLost,
        Fenced as Fenced,
        ForeignEvent as ForeignEvent,
        HandlerFailed as HandlerFailed,
        HistoryLost as HistoryLost,
        LimitExceeded as LimitExceeded,
        NotCommitted as NotCommitted,
        OutcomeUnknown as OutcomeUnknown,
        PayloadError as PayloadError,
        PreflightFailed as PreflightFailed,
        Rejected as Rejected,
        ReplicaDiffers as ReplicaDiffers,
        RequestConflict as RequestConflict,
        RequestUnknown as RequestUnknown,
        SequencerUnavailable as SequencerUnavailable,
        SettingsError as SettingsError,
        StateError as StateError,
        StoreUnavailable as StoreUnavailable,
        SubscriptionEnded as SubscriptionEnded,
        SyncTimeout as SyncTimeout,
        UpgradeNeeded as UpgradeNeeded,
        WireError as WireError,
    )
    from totalorder.local.broker import LocalBroker as LocalBroker
    from totalorder.local.cluster import LocalCluster as LocalCluster
    from totalorder.local.domain import LocalDomain as LocalDomain
    from totalorder.monitoring.subscribers import SubscriberCollector as SubscriberCollector
    from totalorder.relay import (
        AccessDenied as AccessDenied,
        AsyncRelayReader as AsyncRelayReader,
        RelayReader as RelayReader,
        RelayUnavailable as RelayUnavailable,
    )
    from totalorder.service.service import Service as Service
    from totalorder.service.state import State as State
    from totalorder.sites.core.position import FederationPosition as FederationPosition
    from totalorder.sites.events import SiteEvent as SiteEvent, SiteLost as SiteLost
    from totalorder.sites.federation import Federation as Federation
    from totalorder.subscriber import (
        AsyncReader as AsyncReader,
        AsyncSubscriber as AsyncSubscriber,
        Event as Event,
        EventBatch as EventBatch,
        LiveEvent as LiveEvent,
        LivePosition as LivePosition,
        Lost as Lost,
        PassedOver as PassedOver,
        Position as Position,
        Published as Published,
        Reader as Reader,
        Retry as Retry,
        SqlitePositions as SqlitePositions,
        Subscriber as Subscriber,
        TypedEvent as TypedEvent,
        TypedLiveEvent as TypedLiveEvent,
        parse_position as parse_position,
        payloads as payloads,
    )
    from totalorder.subscriber.monitoring.tracing import handler_span as handler_span
    from totalorder.subscriber.positions.django import DjangoPositions as DjangoPositions
    from totalorder.subscriber.positions.kafka import (
        KafkaPositions as KafkaPositions,
        KafkaTransaction as KafkaTransaction,
    )
    from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions as SqlAlchemyPositions

__version__ = "0.12.0"

_ERRORS = (
    "AlreadyDone",
    "BrokerUnavailable",
    "Contradiction",
    "Defect",
    "EnvironmentProblem",
    "Error",
    "EventRejected",
    "EventsLost",
    "Fenced",
    "ForeignEvent",
    "HandlerFailed",
    "HistoryLost",
    "LimitExceeded",
    "NotCommitted",
    "OutcomeUnknown",
    "PayloadError",
    "PreflightFailed",
    "Rejected",
    "ReplicaDiffers",
    "RequestConflict",
    "RequestUnknown",
    "SequencerUnavailable",
    "SettingsError",
    "StateError",
    "StoreUnavailable",
    "SubscriptionEnded",
    "SyncTimeout",
    "UpgradeNeeded",
    "WireError",
)
_OF_EXTRAS = {
    **dict.fromkeys(("KafkaPositions", "KafkaTransaction"), "totalorder.subscriber.positions.kafka"),
    "DjangoPositions": "totalorder.subscriber.positions.django",
    "SqlAlchemyPositions": "totalorder.subscriber.positions.sqlalchemy",
    "Service": "totalorder.service.service",
    "State": "totalorder.service.state",
    **dict.fromkeys(("AccessDenied", "AsyncRelayReader", "RelayReader", "RelayUnavailable"), "totalorder.relay"),
    **dict.fromkeys(("EdgeEvent", "EdgeGroup", "Missed", "Place", "Uplink"), "totalorder.edge"),
}
"""Names that need an extra or load a Kafka client. `from totalorder import *` leaves them out."""
_HOMES = {
    **_OF_EXTRAS,
    "AsyncReader": "totalorder.subscriber",
    "AsyncSubscriber": "totalorder.subscriber",
    "Event": "totalorder.subscriber",
    "EventBatch": "totalorder.subscriber",
    "LocalBroker": "totalorder.local.broker",
    "LocalCluster": "totalorder.local.cluster",
    "LocalDomain": "totalorder.local.domain",
    "LiveEvent": "totalorder.subscriber",
    "LivePosition": "totalorder.subscriber",
    "Lost": "totalorder.subscriber",
    "PassedOver": "totalorder.subscriber",
    "Position": "totalorder.subscriber",
    "Published": "totalorder.subscriber",
    "Retry": "totalorder.subscriber",
    "Federation": "totalorder.sites.federation",
    "FederationPosition": "totalorder.sites.core.position",
    "SiteEvent": "totalorder.sites.events",
    "SiteLost": "totalorder.sites.events",
    "SqlitePositions": "totalorder.subscriber",
    "Reader": "totalorder.subscriber",
    "Subscriber": "totalorder.subscriber",
    "SubscriberCollector": "totalorder.monitoring.subscribers",
    "TypedEvent": "totalorder.subscriber",
    "handler_span": "totalorder.subscriber.monitoring.tracing",
    "TypedLiveEvent": "totalorder.subscriber",
    "parse_position": "totalorder.subscriber",
    "payloads": "totalorder.subscriber",
} | dict.fromkeys(_ERRORS, "totalorder.errors")

__all__ = ["__version__", *sorted(_HOMES.keys() - _OF_EXTRAS.keys())]


class _QuietKafka(SourceFileLoader):
    """Imports kafka-python, whichever module needs it first, without the warnings about its use of `read_text`.

    Its filter lasts for that import only. `catch_warnings` would also undo other threads' changes to the filters.
    """

    @classmethod
    def find_spec(cls, name: str, *_: object) -> ModuleSpec | None:
        spec = PathFinder.find_spec(name) if name == "kafka" else None
        if spec is None or not isinstance(spec.loader, SourceFileLoader):
            return None
        spec.loader = cls(name, spec.loader.path)
        return spec

    def exec_module(self, module: ModuleType) -> None:
        warnings.filterwarnings("ignore", "(open|read)_text is deprecated[.] Use files", DeprecationWarning)
        added = warnings.filters[0]
        try:
            super().exec_module(module)
        finally:
            if added in warnings.filters:
                warnings.filters.remove(added)  # type: ignore[attr-defined]


if sys.version_info < (3, 13) and PathFinder in sys.meta_path:  # Later versions have withdrawn the deprecation.
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _QuietKafka)
if PathFinder in sys.meta_path:
    sys.meta_path.insert(sys.meta_path.index(PathFinder), _native.BuildFinder)


def __getattr__(name: str) -> object:
    if name in ("cdc", "spark"):  # packages that need an extra
        return import_module(f"totalorder.{name}")
    home = _HOMES.get(name)
    if home is None:
        raise AttributeError(f"module 'totalorder' has no attribute {name!r}")
    value = getattr(import_module(home), name)
    globals()[name] = value
    return value


def __dir__() -> list[str]:
    return ["__version__", *sorted(_HOMES)]
