# The public names. Type checkers read this file, and lazy_loader imports each name on first use.
from . import payloads as payloads
from .api.async_reader import AsyncReader as AsyncReader
from .api.async_subscriber import AsyncSubscriber as AsyncSubscriber
from .api.reader import Reader as Reader
from .api.subscriber import Subscriber as Subscriber
from .batch import EventBatch as EventBatch
from .delivery.effects import PassedOver as PassedOver
from .event import Event as Event, Lost as Lost, TypedEvent as TypedEvent
from .handlers.policy import Retry as Retry
from .live.events import LiveEvent as LiveEvent, TypedLiveEvent as TypedLiveEvent
from .live_position import LivePosition as LivePosition, parse_position as parse_position
from .monitoring.metrics import Metrics as Metrics
from .monitoring.monitor import Changed as Changed, Granted as Granted, Hold as Hold, Stalled as Stalled, Wait as Wait
from .position import Position as Position
from .positions.sqlite import SqlitePositions as SqlitePositions
from .positions.store import PositionStore as PositionStore
from .start import Published as Published
