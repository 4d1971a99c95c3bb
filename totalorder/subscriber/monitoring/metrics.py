"""The metrics of a Subscriber or Reader."""

from dataclasses import dataclass

from totalorder.subscriber.monitoring.monitor import Hold


@dataclass(frozen=True, kw_only=True)
class Metrics:
    """The counters of a Subscriber or Reader since it started, and its current buffer sizes.

    Attributes:
        delivered: The number of events returned to the application.
        unacknowledged: The number of delivered events that are not acknowledged yet.
        ready: The number of ordered events waiting for the application.
        buffered_events: The number of fetched events waiting for their turn.
        waiting_stamps: The number of stamps waiting for their events.
        repeated_batches: The number of duplicate batches of stamps that were dropped.
        repeated_records: The number of duplicate records from event partitions that were dropped.
        already_done: The number of events dropped because the position store had already committed them.
        generation: Increases by one with each new process of the id and each change of its topics.
        g: The global sequence number that delivery has reached.
        hold: The longest current wait, or None. It is updated about once a second while you poll.
        stalled: Whether a wait has been reported as a stall and has not ended.
        lag_events: A lower bound on the number of undelivered events.
        lag_s: The age in seconds, by record timestamp, of the oldest fetched event that is not delivered yet.
        silent_s: For how many seconds no broker has responded.
        filtered: The number of events dropped by `where`.
        compacted: The number of stamped events that were skipped because log compaction had removed them.
        redelivered: The number of events that were queued for delivery with the tag "redelivered".
        losses: The number of Lost notices that were queued for delivery.
        live: The number of events that `live=True` delivered before their stamps.
        unconfirmed: The number of those whose stamps have not arrived yet.
        live_share: The share of live deliveries, from 0 to 1, in the ten seconds up to the latest delivery. It is None
            without `live=True` and before the first delivery.
        running: The number of handlers that `run` with `concurrency` is running.
        window: The number of events in its window: those from the oldest unfinished one on.
        blocked_by: The location of the event that has kept that window full for over a second, or None.
    """

    delivered: int = 0
    unacknowledged: int = 0
    ready: int = 0
    buffered_events: int = 0
    waiting_stamps: int = 0
    repeated_batches: int = 0
    repeated_records: int = 0
    already_done: int = 0
    generation: int = 0
    g: int = 0
    hold: Hold | None = None
    stalled: bool = False
    lag_events: int = 0
    lag_s: float = 0.0
    silent_s: float = 0.0
    filtered: int = 0
    compacted: int = 0
    redelivered: int = 0
    losses: int = 0
    live: int = 0
    unconfirmed: int = 0
    live_share: float | None = None
    running: int = 0
    window: int = 0
    blocked_by: str | None = None
