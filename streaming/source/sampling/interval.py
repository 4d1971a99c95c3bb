"""Chooses the interval between offset samples and keeps sampling statistics. Pure: callers pass in the time."""

from collections import deque
from dataclasses import dataclass
from threading import Lock

BUSY_SHARE, IDLE_SHARE = 0.10, 0.02
"""The fraction of a core that the sampler's thread may use while records arrive, and while idle."""
WALL_SHARE = 1 / 3
"""The fraction of the time that a sample may be in flight. Apart from network latency, that time is broker load."""
QUIET_S = 1.0
"""Sampling slows down when no offset has advanced for this long."""
IDLE_S, IDLE_WALL_SHARE = 0.010, 1 / 10
"""The default interval while idle, and the fraction of the time that a sample may then be in flight."""
_GROWTH = 1.25
_MEMORY = 1 / 16
_FORGETTING = 1.05
_MINUTE_S = 60


class SampleInterval:
    """Adapts the time between the starts of consecutive samples to their cost and to the traffic."""

    def __init__(self, least_s: float, idle_s: float = IDLE_S) -> None:
        self._least_s, self._idle_s = least_s, idle_s
        self._cost_s = self._took_s = 0.0
        self._moved_s = 0.0
        self.period_s = least_s

    @property
    def requested_s(self) -> float:
        """How much of the current interval the settings ask for. Only a delay beyond that is worth a warning."""
        return min(self.period_s, max(self._least_s, self._idle_s))

    def after(self, now_s: float, *, moved: bool, cost_s: float, took_s: float | None) -> float:
        """Returns the interval after a sample that used `cost_s` of CPU time. `moved` is true if an offset advanced.

        `took_s` is the sample's duration. The recent minimum is used, because slower samples were waiting for a CPU.
        It is None if the sample has waited for a broker that did not respond.
        """
        self._cost_s += _MEMORY * (cost_s - self._cost_s)
        if took_s is not None:
            self._took_s = min(took_s, _FORGETTING * self._took_s) if self._took_s else took_s
        if moved:
            self._moved_s = now_s
        busy_s = max(self._least_s, self._cost_s / BUSY_SHARE, self._took_s / WALL_SHARE)
        if now_s - self._moved_s < QUIET_S:
            self.period_s = busy_s
        else:
            idle_s = max(busy_s, self._idle_s, self._cost_s / IDLE_SHARE, self._took_s / IDLE_WALL_SHARE)
            self.period_s = min(idle_s, max(busy_s, self.period_s * _GROWTH))
        return self.period_s


@dataclass(frozen=True, kw_only=True)
class SampleStatistics:
    """The sampler's statistics.

    Samples order two records correctly if the records are more than `longest_period_ms + longest_ms` apart.

    Attributes:
        looks: The number of samples since the sampler started.
        silent_looks: How many of those samples left out unresponsive partitions.
        silent_partitions: The number of unresponsive partitions in the latest sample.
        longest_period_ms: The longest time between the starts of consecutive samples in the last minute.
        longest_ms: The longest duration of a sample in the last minute.
        processor_share: The fraction of a core that sampling used in the last minute.
    """

    looks: int
    silent_looks: int
    silent_partitions: int
    longest_period_ms: float
    longest_ms: float
    processor_share: float


@dataclass(kw_only=True)
class _Second:
    number: int
    period_s: float = 0.0
    duration_s: float = 0.0
    cost_s: float = 0.0


class Minute:
    """Keeps per-second maxima and sums for the last minute. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._seconds: deque[_Second] = deque(maxlen=_MINUTE_S)
        self._looks = self._silent_looks = self._silent_partitions = 0
        self._began_s: float | None = None

    def add_sample(self, began_s: float, ended_s: float, silent: int) -> float:
        """Records a successful sample and returns the seconds since the previous sample started."""
        with self._lock:
            period_s = 0.0 if self._began_s is None else began_s - self._began_s
            second = self._second(ended_s)
            second.period_s = max(second.period_s, period_s)
            second.duration_s = max(second.duration_s, ended_s - began_s)
            self._looks, self._began_s = self._looks + 1, began_s
            self._silent_looks, self._silent_partitions = self._silent_looks + bool(silent), silent
            return period_s

    def add_cost(self, now_s: float, cost_s: float) -> None:
        """Records CPU time that the sampler used."""
        with self._lock:
            self._second(now_s).cost_s += cost_s

    def _second(self, now_s: float) -> _Second:
        number = int(now_s)
        if not self._seconds or self._seconds[-1].number < number:
            self._seconds.append(_Second(number=number))
        return self._seconds[-1]

    def figures(self, now_s: float) -> SampleStatistics:
        """Returns the current statistics. The time since the latest sample started counts as a period too."""
        with self._lock:
            seconds = [second for second in self._seconds if second.number > now_s - _MINUTE_S]
            waiting_s = 0.0 if self._began_s is None else now_s - self._began_s
            lasted_s = max(1.0, now_s - seconds[0].number) if seconds else 1.0
            return SampleStatistics(
                looks=self._looks,
                silent_looks=self._silent_looks,
                silent_partitions=self._silent_partitions,
                longest_period_ms=1000 * max([waiting_s, *(second.period_s for second in seconds)]),
                longest_ms=1000 * max((second.duration_s for second in seconds), default=0.0),
                processor_share=sum(second.cost_s for second in seconds) / lasted_s,
            )
