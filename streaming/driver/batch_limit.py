"""Chooses how many events a batch may take if `max_events_per_batch` is not set. Pure.

A trigger has a fixed cost, so a fixed limit would cap the job's rate. A large fixed limit is no answer, because a stamp
can have a thousand entries, and a batch that exhausts the memory would do so again in every replay. The limit therefore
follows the job's measured speed, which falls with the size of the stamps.
"""

from totalorder.config import Settings
from totalorder.sequencer.wire.stamps_codec import ENTRY_BYTES, ROW_BYTES

MAX_EVENTS = 1_000_000
_MAX_WORK_MS = 4_000
"""The engine writes about 30 million entries a second, so a batch of this duration stays near `MAX_BATCH_BYTES`."""
_BACKLOG_GROWTH, _BACKLOG_BYTES = 3, 200_000_000
"""A backlog's batches grow by this factor. They grow further if even the largest possible stamps fit in these bytes."""


def next_limit(settings: Settings, *, events: int = 0, took_ms: int = 0, cuts: int = 1, topics: int = 0) -> int:
    """Returns the limit after a trigger of `cuts` batches, which had `events` on average, in a domain of `topics`.

    A full batch outlasts a short trigger, so that no time is idle. Several cuts mean a backlog, in which only the rate
    counts.
    """
    if "max_events_per_batch" in settings.model_fields_set:
        return settings.max_events_per_batch
    least, rate = settings.max_events_per_batch, events / max(1, took_ms)
    limit = rate * min(2 * settings.spark_trigger_ms, _MAX_WORK_MS)
    if cuts > 1:
        safe = max(_BACKLOG_GROWTH * least, _BACKLOG_BYTES // (ROW_BYTES + ENTRY_BYTES * topics))
        limit = max(limit, min(rate * _MAX_WORK_MS, safe))
    return min(MAX_EVENTS, max(least, round(limit)))
