"""The job without Spark: its real start-up, guard, source and engine, with Spark's logs written by hand."""

import json
import threading
import time
from contextlib import ExitStack, closing
from pathlib import Path

import structlog
from waiting import wait_until

from totalorder.jobs.reading import pool, task
from totalorder.jobs.storage.checkpoint_lock import CheckpointLock
from totalorder.jobs.storage.files import LocalStore
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.sequencer.completion import Completion
from totalorder.sequencer.engine import initial_state, step
from totalorder.sequencer.wire.stamps_codec import encode_stamps
from totalorder.streaming.checkpoint.directory import newest_batch, planned_end
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.driver.record_keeper import RecordKeeper
from totalorder.streaming.driver.startup import Startup
from totalorder.streaming.driver.truncation_guard import TruncationGuard
from totalorder.streaming.recovery.last_trigger import write
from totalorder.streaming.source.batches import to_batch
from totalorder.streaming.source.coordinator import SourceCoordinator
from totalorder.streaming.source.settings import SourceSettings


class SteppedJob:
    """Each `with` block is a run of the job. The engine's state stays in memory between them."""

    def __init__(self, settings):
        self.settings, self.folder = settings, Path(settings.checkpoint_dir)
        self.store, self._state = LocalStore(self.folder), None

    def __enter__(self):
        settings, log = self.settings, structlog.get_logger()
        with ExitStack() as stack:
            stack.enter_context(CheckpointLock(self.folder, 0))
            self._topics = stack.enter_context(closing(TopicAdmin(settings)))
            keeper = RecordKeeper(settings, log, self.store, self._topics, on_change=lambda _: None)
            Startup(settings, log, keeper, None).run()
            self.record = keeper.record
            self._state = self._state or initial_state(self.record.engine_config())

            self._guard = stack.enter_context(closing(TruncationGuard(settings, self.store)))
            self._guard.start(self.record, threading.Event())
            mailbox = SourceMailbox.make()
            stack.callback(mailbox.remove)
            stack.callback(pool.close)
            mailbox.give_record(self.record)
            source = SourceCoordinator(SourceSettings.of(settings, str(mailbox.folder)))
            self._source = stack.enter_context(closing(source))
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def catch_up(self):
        """Runs batches until they, and the guard, have reached the end of every partition."""
        names = [topic.name for topic in self.record.numbered()]

        def is_done():
            reached = self.run_batch().ends
            found, marks = self._topics.facts(names), self._guard._sampler.marks()
            ends = {
                number: tuple(end for _, end in sorted(found[name].latest.items())) for number, name in enumerate(names)
            }
            guarded = (
                mark.end == found[at.topic].latest[at.partition] for at, mark in marks.items() if at.topic in found
            )
            return reached == ends and bool(marks) and all(guarded)

        wait_until(is_done, "the job has caught up", bound_s=120)

    def run_batch(self):
        """Runs the planned batch, or else a new one if there are records. Returns its end."""
        settings, number = self.settings, newest_batch(self.store, "commits") + 1
        begin = planned_end(self.store, self.record, number - 1, "") if number else self._source.beginning()
        time_ms = time.time_ns() // 1_000_000
        if newest_batch(self.store, "offsets") == number:
            end = planned_end(self.store, self.record, number, "")
        elif (end := self._source.end_after(begin, settings.max_events_per_batch, 0.1)) is begin:
            return end
        self._log("offsets", number, {"batchTimestampMs": time_ms}, end.encode())

        chunks = []
        for plan in self._source.plans(begin, end):
            chunks += self._source.read_ahead(plan) or task.read(plan)
        if chunks:
            batch = to_batch(chunks, time_ms=time_ms, control_topic=settings.own_topics.control, topic_by="topic")
            self._state, effects = step(self._state, batch, self.record.starts)
            stamps = {one.partition: encode_stamps(one) for one in effects.stamps}
            write(settings, Completion(answers=effects.answers, stamps=stamps, cut=None))
        self._log("commits", number, {})
        return end

    def _log(self, name, number, *lines):
        (self.folder / "query" / name).mkdir(parents=True, exist_ok=True)
        self.store.write(f"query/{name}/{number}", "\n".join(["v1", *map(json.dumps, lines)]))
