"""What the active process does beside its transactions: it publishes ticks and outputs, and waits for peers."""

from contextlib import ExitStack, closing

from sqlalchemy import func, select

from totalorder.service.batch import Batch
from totalorder.service.own_tables import FIRST_OUTPUT_MS, LAST_OUTPUT
from totalorder.service.settings import Settings
from totalorder.service.timers import next_due_ms
from totalorder.service.worker.database import Database
from totalorder.service.worker.outputs import OutputPublisher
from totalorder.service.worker.publisher import Publisher
from totalorder.service.worker.replicated import PeerGate
from totalorder.service.worker.ticker import Ticker
from totalorder.subscriber.batch import EventBatch
from totalorder.subscriber.event import Event
from totalorder.subscriber.in_memory import memory_broker


class Chores:
    """They last as long as one subscriber. The applier's thread calls the methods."""

    def __init__(self, settings: Settings, database: Database, publisher: Publisher) -> None:
        self._database = database
        self._memory = memory_broker(settings.brokers()[0])
        self._ticker = None if settings.own_topic is None else Ticker(settings, publisher)
        self._outputs = OutputPublisher(settings, database) if settings.outputs else None
        self._all = [chore for chore in (self._ticker, self._outputs) if chore is not None]
        self._started = ExitStack()
        self.close = self._started.close

        self._gate: PeerGate | None = None
        if settings.wait_for_peer and settings.options.get("export") is not None and self._memory is None:
            self._gate = self._started.enter_context(closing(PeerGate(settings)))

    def start(self) -> None:
        """Continue from the database's state, once this process is the active one."""
        if not self._all:
            return
        database = self._database
        with database.engine.connect() as connection:
            if self._ticker is not None:
                self._ticker.note_due(next_due_ms(connection, database.own.timers))
            if self._outputs is not None:
                last = database.counter(connection, LAST_OUTPUT)
                oldest = connection.scalar(select(func.min(database.own.outbox.sql.c.first_number)))
                self._outputs.note_oldest(last + 1 if oldest is None else oldest)
                self._outputs.note_outputs(last, database.counter(connection, FIRST_OUTPUT_MS))

        for chore in self._all:
            chore.start()
            self._started.callback(chore.close)
            if self._memory is not None:
                self._started.enter_context(self._memory.repeating(chore.step))

    def note_committed(self, batch: Batch) -> None:
        """Note a transaction's timers and outputs."""
        if self._ticker is not None:
            if batch.timers.is_used:
                self._ticker.note_due(batch.next_due_ms)
            if batch.expiry_ms is not None:
                self._ticker.note_expiry(batch.expiry_ms)
            if batch.own_tick_ms:
                self._ticker.note_applied(batch.own_tick_ms)
        if self._outputs is not None:
            self._outputs.note_outputs(batch.counters.values[LAST_OUTPUT], batch.counters.values[FIRST_OUTPUT_MS])

    def admit(self, events: EventBatch[Event]) -> EventBatch[Event]:
        """Return the first events that may be applied now, and at least one. Raises MustWait."""
        if self._outputs is not None:
            self._outputs.check_room()
        return events if self._gate is None else self._gate.admit(events)

    def trim(self) -> None:
        """See OutputPublisher. Call it between transactions."""
        if self._outputs is not None:
            self._outputs.trim()

    def failing_s(self) -> float:
        """Return for how long ticks or outputs have failed. Safe in any thread."""
        return max((chore.failing_s() for chore in self._all), default=0.0)
