# The public names. Type checkers read this file, and lazy_loader imports each name on first use.
from . import cdc as cdc, spark as spark
from .edge import EdgeEvent as EdgeEvent, EdgeGroup as EdgeGroup, Missed as Missed, Place as Place, Uplink as Uplink
from .errors import (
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
from .local.broker import LocalBroker as LocalBroker
from .local.cluster import LocalCluster as LocalCluster
from .local.domain import LocalDomain as LocalDomain
from .monitoring.subscribers import SubscriberCollector as SubscriberCollector
from .relay import (
    AccessDenied as AccessDenied,
    AsyncRelayReader as AsyncRelayReader,
    RelayReader as RelayReader,
    RelayUnavailable as RelayUnavailable,
)
from .service.handling.state import State as State
from .service.service import Service as Service
from .sites.core.position import FederationPosition as FederationPosition
from .sites.events import SiteEvent as SiteEvent, SiteLost as SiteLost
from .sites.federation import Federation as Federation
from .subscriber import (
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
from .subscriber.monitoring.tracing import handler_span as handler_span
from .subscriber.positions.django import DjangoPositions as DjangoPositions
from .subscriber.positions.kafka import KafkaPositions as KafkaPositions, KafkaTransaction as KafkaTransaction
from .subscriber.positions.sqlalchemy import SqlAlchemyPositions as SqlAlchemyPositions

__version__: str
