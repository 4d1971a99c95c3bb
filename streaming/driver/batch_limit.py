"""Chooses how many events a batch may take if `max_events_per_batch` is not set. Pure.

A trigger has a fixed cost, so a fixed limit would cap the job's rate. A large fixed limit is no answer, because a stamp
can have a thousand entries, and a batch that exhausts the memory would do so again in every replay. The limit therefore
follows the job's measured speed, which falls with the size of the stamps.
"""

from totalorder.config import Settings

MAX_EVENTS = 1_000_000
_MAX_WORK_MS = 4_000
"""The engine writes about 30 million entries a second, so a batch of this duration stays near `MAX_BATCH_BYTES`."""


def next_limit(settings: Settings, *, events: int = 0, took_ms: int = 0, cuts: int = 1) -> int:
    """Returns the limit after a trigger of `cuts` batches, which had `events` on average.

    A full batch outlasts a short trigger, so that no time is idle. Several cuts mean a backlog, in which only the rate
    counts.
    """
    if "max_events_per_batch" in settings.model_fields_set:
        return settings.max_events_per_batch
    work_ms = _MAX_WORK_MS if cuts > 1 else min(2 * settings.spark_trigger_ms, _MAX_WORK_MS)
    return min(MAX_EVENTS, max(settings.max_events_per_batch, events * work_ms // max(1, took_ms)))
