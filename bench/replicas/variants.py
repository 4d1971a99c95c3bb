"""What a contender shares with the benchmark. It imports no harness, whose objects would slow the contender down."""

from enum import StrEnum

FUNDS = 10**8
"""An account's first deposit. No run spends it, so the order of concurrent transfers cannot change their results."""
LIMIT = FUNDS + 600
"""What an account may receive in all, if the bank has a limit."""


class Program(StrEnum):
    """The implementations of the bank."""

    SERVICE = "service"
    RELATED = "service with relationships"
    ORM_CONSUMER = "orm consumer"
    CONSUMER = "consumer"
    ORM = "orm"


class Feature(StrEnum):
    """The variants of the constrained bank."""

    CASCADES = "cascades"
    DEFERRED = "deferred keys"
    LIMIT = "limit"
