"""The loop that implements `run` with `batch_size` and `concurrency`. Each transaction marks all of its events."""

from totalorder.subscriber.handlers.attempts import RunPlan
from totalorder.subscriber.handlers.batching.attempts import BatchAttempts
from totalorder.subscriber.handlers.batching.scheduler import Batch, BatchScheduler
from totalorder.subscriber.handlers.concurrent_loop import ConcurrentLoop
from totalorder.subscriber.handlers.host import Host, Item
from totalorder.subscriber.handlers.scheduler import Job, Scheduler
from totalorder.subscriber.handlers.workers import Attempt


class ConcurrentBatchLoop(ConcurrentLoop):
    """One call of `run`."""

    def __init__(self, host: Host, plan: RunPlan, concurrency: int, batch_size: int) -> None:
        self._batch_size = batch_size
        self._batches = BatchAttempts(host, plan, self)
        super().__init__(host, plan, concurrency)

    def _new_work(self, plan: RunPlan) -> tuple[Scheduler[Item], Attempt]:  # noqa: ARG002
        return BatchScheduler(self._batch_size, self._count, self._batches.needs_own_transaction), self._attempt

    async def _attempt(self, job: Job[Item], worker: int) -> float | None:
        if not isinstance(job, Batch):
            return await self._batches.attempt(job.item, job.attempts, worker)
        job.done, job.had_conflict = await self._batches.attempt_batch([each.item for each in job.members], worker)
        return None

    def oldest(self) -> Item | None:
        """See ConcurrentLoop. Within a batch, the earlier events only wait for the one whose handler runs."""
        return self._batches.holding_up(super().oldest())

    def awaited(self) -> str:
        """See ConcurrentLoop."""
        running = self._workers.scheduler.running
        return f"the running batches ({running}) have ended" if running else ""

    # --- BatchRecorder ------------------------------------------------------------------------------------------------

    def is_interrupted(self) -> bool:
        """See BatchRecorder."""
        return self._host.source.is_paused or (self._workers.is_halted() and not self._workers.fills_gaps())
