"""The settings that every offset sampler takes, so that the job's samplers and a standby give the same guarantee."""

from dataclasses import dataclass, fields
from typing import Self


@dataclass(frozen=True, kw_only=True)
class SamplerSettings:
    """The job's settings of the same names, with the same defaults.

    Attributes:
        look_ms: The minimum time between the starts of samples.
        idle_look_ms: The time to which that grows while no partition advances.
        look_warn_ms: A sample that is later than this is logged, at most once every ten seconds.
        look_patience_ms: How long an unresponsive leader may delay samples.
        broker_timeout_s: How much longer they wait for its successor if a replica has records that no sample includes.
    """

    look_ms: float = 5.0
    idle_look_ms: float = 10.0
    look_warn_ms: float = 250.0
    look_patience_ms: float = 10_000.0
    broker_timeout_s: float = 15.0

    @classmethod
    def of(cls, settings: object) -> Self:
        """Takes the values from the job's or the source's settings."""
        return cls(**{field.name: getattr(settings, field.name) for field in fields(cls)})

    @property
    def patience_s(self) -> float:
        """`look_patience_ms` in seconds."""
        return self.look_patience_ms / 1000

    @property
    def longest_wait_s(self) -> float:
        """The longest time for which one election or one new partition delays samples."""
        return self.patience_s + self.broker_timeout_s


FOR_TRUNCATIONS = SamplerSettings(look_ms=500, look_patience_ms=1_000, broker_timeout_s=0)
"""For a sampler that only detects truncations. Its samples order nothing, so it need not wait for elections."""
