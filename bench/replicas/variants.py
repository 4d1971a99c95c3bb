"""What a contender shares with the benchmark. It imports no harness, whose objects would slow the contender down."""

from enum import StrEnum

FUNDS = 10**8
"""An account's first deposit. No run spends it, so the order of concurrent transfers cannot change their results."""
LIMIT = FUNDS + 600
"""What an account may receive in all, if the bank has a limit."""


class Program(StrEnum):
    """The implementations of the bank."""

    SERVICE = "service"
    EARLIER = "earlier service"
    RELATED = "service with relationships"
    ORM_CONSUMER = "orm consumer"
    HANDLER = "handler"
    CONSUMER = "consumer"
    ORM = "orm"
    SQL = "sql"
    QUIX = "quix"


class Feature(StrEnum):
    """What featured_bank.py does besides its payments, or the variant of the constrained bank."""

    NONE = "no feature"
    NO_DIGESTS = "no digests"
    OUTPUTS = "outputs"
    IDLE_TIMERS = "idle timers"
    NEW_TIMERS = "new timers"
    DUE_TIMERS = "due timers"
    COMPARISON = "comparison"
    CONSTRAINTS = "constraints"
    CASCADES = "cascades"
    DEFERRED = "deferred keys"
    LIMIT = "limit"
