"""Publishes a replica's outbox, unless another replica does.

All replicas share one transactional id. A transaction holds some outputs and the *progress*: the number of the last
one. So Kafka itself ensures that each is published once. No election is needed: a replica follows the progress, and
takes over if it has further outputs and the progress has not advanced for a while.
"""

import random
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from itertools import accumulate
from operator import itemgetter
from typing import Any

from sqlalchemy import Connection, func, select
from sqlalchemy.exc import SQLAlchemyError

from totalorder.errors import StateError
from totalorder.kafka.producing.state import State
from totalorder.kafka.producing.writer import TransactionLost
from totalorder.service.batches.waits import MustWait
from totalorder.service.bookkeeping.outbox import CHECKSUM_MASK, outputs_in
from totalorder.service.bookkeeping.progress import Progress
from totalorder.service.log import LOG
from totalorder.service.settings import Settings
from totalorder.service.worker.chore import Chore
from totalorder.service.worker.clients import clients_for
from totalorder.service.worker.database import Database
from totalorder.service.worker.output_pace import Fields, Pace
from totalorder.subscriber.positions.sqlalchemy_pools import Connections

MAX_UNPUBLISHED = 1_000_000
"""A replica is held while it has more outputs than this."""
_FOLLOW_S = 0.5
_TRIM_S = 1.0
_MAX_ROWS = 1_000
"""A Kafka transaction takes no further row beyond this."""
_CAUSE_MS = itemgetter(0)


class OutboxFull(MustWait):
    """The replica waits until outputs are published."""


class OutputPublisher(Chore):
    """The applier's thread calls the public methods. It publishes nothing while `is_disputed` returns True."""

    def __init__(self, settings: Settings, database: Database, is_disputed: Callable[[], bool]) -> None:
        super().__init__(settings.id, "publish its outputs")
        self._settings = settings
        self._database = database
        self._table = database.own.outbox.sql
        self._connections = Connections(database.engine)

        self._is_disputed = is_disputed

        place = settings.output_place()
        self._clients = clients_for(place.bootstrap_servers, place.kafka)
        self._topic = settings.progress_topic()
        self._writer = self._clients.state_writer(self._topic)

        self._last = 0
        """The number of this replica's last committed output."""
        self._first_ms = 0
        self._progress = Progress()
        self._published = self._trimmed = 0
        """The last output that need not be kept, and the last one that is deleted."""
        self._trim_at = self._read_at = 0.0
        self._takeover_at: float | None = None
        self._has_taken_over = False
        self._pace = Pace()

    def start(self) -> None:
        """See Chore."""
        self._connections.reserve()
        super().start()

    def note_outputs(self, last: int, first_ms: int) -> None:
        """Note the committed counters."""
        if last != self._last:
            self._first_ms = first_ms
            self._last = last
            self._woken.set()

    def note_oldest(self, number: int) -> None:
        """Note the first output that the outbox has at the start."""
        self._published = self._trimmed = number - 1

    def check_room(self) -> None:
        """Raise OutboxFull if no further event may be applied now."""
        if self._last - self._published > MAX_UNPUBLISHED:
            raise OutboxFull(f"Over {MAX_UNPUBLISHED:,} outputs are not published yet", remedy=self.problem)

    def trim(self) -> None:
        """Delete the published outputs, now and then. On SQLite, another thread would not get the lock."""
        published = min(self._published, self._last)
        if published <= self._trimmed or time.monotonic() < self._trim_at:
            return
        self._trim_at = time.monotonic() + _TRIM_S
        with suppress(SQLAlchemyError, OSError), closing(self._connections.connect()) as connection:
            connection.execute(self._table.delete().where(self._table.c.last_number <= published))
            connection.commit()
            self._trimmed = published

    def close(self) -> None:
        """See Chore."""
        super().close()
        self._writer.cancel()

    # --- the thread ---------------------------------------------------------------------------------------------------

    def _step(self) -> float | None:
        if self._is_disputed():
            return _FOLLOW_S
        if self._last <= self._published and self._writer.is_active:
            self._pace.note_drained()
            self._note_success()
            return None
        try:
            return self._publish() if self._writer.is_active else self._follow()
        except TransactionLost:
            self._pace.note_lost()
            self._takeover_at = None
            return 0.0
        except BaseException:
            self._writer.close()
            self._connections.renew()
            raise

    def _follow(self) -> float | None:
        last = self._last
        if last <= self._published:
            self._takeover_at = None
            self._pace.note_drained()
            self._note_success()
            return None

        if (wait_s := self._read_at - time.monotonic()) > 0:
            return wait_s
        self._read_at = time.monotonic() + self._clients.pause_s(_FOLLOW_S)
        has_moved = self._adopt(self._writer.read())
        if has_moved:
            self._note_success()
        if has_moved or self._takeover_at is None:
            # The random part keeps followers from taking over together.
            self._takeover_at = time.monotonic() + self._clients.pause_s(self._pace.takeover_s * random.uniform(1, 1.5))
        if last <= self._published:
            return _FOLLOW_S

        is_own = self._progress.by in (None, self._settings.id) and not self._has_taken_over
        if not (is_own or time.monotonic() >= self._takeover_at):
            return _FOLLOW_S

        self._next_outputs()  # a replica that may not continue must not fence one that may
        self._has_taken_over = True
        self._adopt(self._writer.take_over())
        LOG.info("replica %r publishes the outputs after number %d", self._settings.id, self._progress.number)
        return 0.0

    def _adopt(self, state: State | None) -> bool:
        """Take note of the saved progress. Returns whether it has moved."""
        progress = Progress.read(state, self._topic)
        if progress.first_ms not in (None, self._first_ms):
            raise self._cannot_continue(progress, "those outputs began with another event than this replica's")
        has_moved = progress.number != self._progress.number
        self._progress = progress
        self._published = progress.number
        return has_moved

    def _publish(self) -> float:
        last = self._last
        outputs, progress = self._next_outputs()
        began = time.monotonic()
        produce = self._writer.produce
        for _, topic, key, value, headers in outputs:
            produce(topic, value, key, headers=headers)
        self._writer.commit(progress._asdict())
        self._pace.note_committed(time.monotonic() - began, is_full=progress.number < last)

        self._progress = progress
        self._published = progress.number
        self._takeover_at = None
        self._note_success()
        return 0.0

    def _next_outputs(self) -> tuple[Sequence[Fields], Progress]:
        """Return some outputs after the progress, and the progress after them. Raises StateError."""
        saved = self._progress
        with closing(self._connections.connect()) as connection:
            rows = self._rows_after(connection, saved.number)
        numbers = [saved.number, *(row.last_number for row in rows)]
        if not rows or any(row.first_number > before + 1 for row, before in zip(rows, numbers, strict=False)):
            why = f"this replica no longer has the next output. It has those after {self._trimmed}"
            raise self._cannot_continue(saved, why)

        outputs = list(outputs_in(b"".join(row.records for row in rows)))
        skipped = saved.number + 1 - rows[0].first_number
        checksum = (rows[0].checksum + sum(map(_CAUSE_MS, outputs[:skipped]))) & CHECKSUM_MASK
        if saved.checksum not in (None, checksum):
            raise self._cannot_continue(saved, "those outputs came from other events than this replica's")

        outputs = outputs[skipped:]
        taken = self._pace.first_of(outputs)
        checksum = (checksum + sum(map(_CAUSE_MS, taken))) & CHECKSUM_MASK
        return taken, Progress(saved.number + len(taken), checksum, self._first_ms, self._settings.id)

    def _rows_after(self, connection: Connection, number: int) -> list[Any]:
        """Return many small rows, or a few large ones."""
        columns = self._table.c
        later = select(self._table).where(columns.last_number > number).order_by(columns.last_number)
        sizes = later.with_only_columns(func.length(columns.records)).limit(_MAX_ROWS)
        totals = accumulate(connection.scalars(sizes).all())
        return list(connection.execute(later.limit(1 + sum(total < self._pace.max_bytes for total in totals))))

    def _cannot_continue(self, progress: Progress, why: str) -> StateError:
        return StateError(
            f"The progress in {self._topic} is {progress.number}, but {why}",
            remedy="Compare the replicas. If this one is right, run `totalorder service resume-outputs` "
            "(docs/reference/services.md#outputs)",
        )

    def _disconnect(self) -> None:
        self._writer.close()
        self._connections.release()
