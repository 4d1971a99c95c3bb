"""The hook through which a service's replica reports its condition, in its saved position and its metrics."""

from totalorder.sequencer.wire.condition import ServiceCondition

__all__ = ["REPORT_S", "ServiceCondition", "no_condition"]

REPORT_S = 0.5
"""A condition that keeps changing is saved at most this often."""


def no_condition() -> ServiceCondition | None:
    """The default hook. While it is set, a service's saved position keeps the condition that it has."""
    return None
