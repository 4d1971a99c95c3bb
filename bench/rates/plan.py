"""What a run measures: the defaults of each size, narrowed by flags."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Literal, Self

from totalorder.bench.harness.outcome import Size
from totalorder.errors import SettingsError

PARTS = ("backlog", "latency", "large", "advances", "quiet")
WAYS = ("plain", "stamps", "live", "subscriber", "iterator", "stamps-subscriber", "export")
SPARSE_PARTITIONS = 100
"""From this many partitions, a backlog has few records in each Kafka batch."""
_SPARSE_SHARE = 5
"""Such a backlog costs the broker more, so by default it is this many times smaller and slower."""
_BACKLOG_RATE = 50_000
_CHOICES = {"parts": PARTS, "ways": WAYS}
_MAX_VALUES = {"partitions": 10_000, "rates": 1_000_000}
_MAX_TRIGGER_MS = 30_000
_ONLY_FOR = {
    "rates": ("latency",),
    "seconds": ("latency", "quiet"),
    "trials": ("backlog", "latency", "quiet"),
    **dict.fromkeys(("events", "linger_ms"), ("backlog",)),
}


@dataclass(frozen=True, kw_only=True)
class RatesPlan:
    """The size of a run. The fields from `seconds` on are the command's flags."""

    warm_up_s: float
    backlog_s: float
    """The time for which a backlog of the default size and rate is published."""
    large_events: int = 5_600
    advances: int = 1_800_000
    idle_s: float = 11.0
    """The time without events after which a service counts as idle."""
    ramps: int = 1
    """How often the rate is raised for each way. `--trials` sets it too."""
    seconds: float
    trials: int = 5
    """The number of new processes for each median."""
    parts: tuple[str, ...] = PARTS
    ways: tuple[str, ...] = WAYS
    partitions: tuple[int, ...] = (4, 300, 1_000)
    rates: tuple[int, ...] = (200, 1_000, 5_000, 10_000, 20_000, 50_000, 100_000, 200_000, 500_000)
    events: int | None = None
    linger_ms: int | None = None
    trigger_ms: int | Literal["auto"] | None = None

    def narrowed(self, flags: Mapping[str, Any]) -> Self:
        """Applies the flags that were given. Raises SettingsError for an invalid one, or one without an effect."""
        given = {name: _parsed(name, value) for name, value in flags.items()}
        plan = replace(self, **given, ramps=given.get("trials", self.ramps))
        for name, parts in _ONLY_FOR.items():
            if name in flags and set(parts).isdisjoint(plan.parts):
                raise SettingsError(f"--{name.replace('_', '-')} needs the part {parts[0]}", remedy="Add it to --parts")
        return plan

    def backlog(self, partitions: int) -> tuple[int, int]:
        """Returns the number of events in a backlog, and the rate at which they are published."""
        rate = _BACKLOG_RATE // (_SPARSE_SHARE if partitions >= SPARSE_PARTITIONS else 1)
        return self.events or round(rate * self.backlog_s), rate


_SMALL = RatesPlan(warm_up_s=10, backlog_s=10, seconds=5, parts=PARTS[:2], partitions=(4,))
PLANS = {
    Size.SMOKE: replace(
        _SMALL,
        warm_up_s=0.5,
        backlog_s=0.1,
        trials=1,
        large_events=80,
        advances=20_000,
        idle_s=0.5,
        seconds=1,
        rates=(200,),
    ),
    Size.QUICK: replace(_SMALL, ways=("stamps", "live"), rates=(200, 5_000, 20_000, 50_000)),
    Size.FULL: RatesPlan(warm_up_s=60, backlog_s=40, seconds=10),
}


def _parsed(name: str, value: Any) -> Any:
    words = tuple(dict.fromkeys(word.strip() for word in str(value).split(",")))
    if name in _CHOICES:
        if not set(words) <= set(_CHOICES[name]):
            raise SettingsError(f"Invalid --{name}: {value!r}", remedy=f"Choose from: {','.join(_CHOICES[name])}")
        return words
    if name in _MAX_VALUES:
        if not all(word.isdecimal() and word[0] != "0" and 1 <= float(word) <= _MAX_VALUES[name] for word in words):
            raise SettingsError(
                f"Invalid --{name}: {value!r}", remedy=f"Give numbers from 1 to {_MAX_VALUES[name]}, such as 300,1000"
            )
        return tuple(sorted(map(int, words)))
    if name == "trigger_ms" and value != "auto":
        if not (str(value).isdecimal() and float(value) <= _MAX_TRIGGER_MS):
            raise SettingsError(
                f"Invalid --trigger-ms: {value!r}", remedy=f"Give a number from 0 to {_MAX_TRIGGER_MS}, or auto"
            )
        return int(value)
    return value
