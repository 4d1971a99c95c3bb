"""Decides what follows a failed attempt, for every kind of `run`. Uses no clock, no I/O and no randomness.

A failure is judged by what it is, not by where it was raised. Only a failure of the event can park it, and no default
discards an event. Each kind has its own count, so an outage does not use up the retries of a bad event.
docs/reference/handlers.md prints RULES, and a test compares the two.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from totalorder.common.backoff import backoff_s
from totalorder.errors import PayloadError, SettingsError, StoreUnavailable
from totalorder.subscriber.positions.failures import Cause, cause_of, omits_column
from totalorder.subscriber.validation import check_count, check_seconds


@dataclass(frozen=True, kw_only=True)
class Retry:
    """Exponential backoff for an event whose handler fails.

    Args:
        times: The maximum number of retries. None retries forever.
        first_s: The delay before the first retry, in seconds. It doubles with each retry.
        most_s: The maximum delay, in seconds.
        exclude: The classes of errors that no retry would fix, such as PayloadError. An event that fails with one, or
            with an error raised `from` one, is parked or ends `run` at once. Conflicts and outages of the database
            are still retried. So are a missing table or column, and a PayloadError that a ConnectionError or
            TimeoutError has caused.

    Raises:
        SettingsError: `times` is not a positive integer, a delay is not a positive number, or `exclude` has anything
            but subclasses of Exception.
    """

    times: int | None = None
    first_s: float = 0.1
    most_s: float = 30.0
    exclude: type[Exception] | tuple[type[Exception], ...] = ()

    def __post_init__(self) -> None:
        if self.times is not None:
            check_count("times", self.times)
        check_seconds("first_s", self.first_s)
        check_seconds("most_s", self.most_s)
        object.__setattr__(self, "exclude", _error_classes(self.exclude))

    def wait_s(self, failures: int) -> float | None:
        """Compute the delay before the next attempt.

        Args:
            failures: The number of failed attempts so far, at least 1.

        Returns:
            The delay in seconds, or None if no retries are left.
        """
        if self.times is not None and failures > self.times:
            return None
        return backoff_s(failures, self.first_s, self.most_s)


def _error_classes(given: object) -> tuple[type[Exception], ...]:
    classes = tuple(given) if isinstance(given, tuple | list | set | frozenset) else (given,)
    for each in classes:
        if not isinstance(each, type) or not issubclass(each, Exception):
            raise SettingsError(
                f"exclude has {each!r:.100}, which is not a subclass of Exception",
                remedy="Pass the classes as in an `except` clause, such as exclude=(totalorder.PayloadError, KeyError)",
            )
    return classes


def _is_excluded(error: BaseException, classes: type[Exception] | tuple[type[Exception], ...]) -> bool:
    """Return whether an error or one of its explicit causes has one of these classes. In a group, all must have.

    An implicit context does not count: a handler may catch an excluded error, and then fail for another reason.
    """
    chain = [error]
    while (cause := chain[-1].__cause__) is not None and not any(cause is each for each in chain):
        chain.append(cause)

    if any(isinstance(each, ConnectionError | TimeoutError) for each in chain):
        # The deserializer could not reach its schema registry, so the record may be valid.
        chain = [each for each in chain if not isinstance(each, PayloadError)]
    if any(isinstance(each, classes) for each in chain):
        return True
    return isinstance(error, BaseExceptionGroup) and all(_is_excluded(each, classes) for each in error.exceptions)


class Kind(Enum):
    """The kinds of failure, with their names in the manual and in the log."""

    EVENT = "the handler failed"
    CONFLICT = "the transaction conflicted"
    UNAVAILABLE = "the database was unavailable"
    UNKNOWN_COMMIT = "the commit was not confirmed"
    SCHEMA = "the schema did not match"
    ABORTED = "a caught error aborted the transaction"


class Rule(NamedTuple):
    """How one kind of failure is treated."""

    at_least: Retry | None
    """The retries that happen even without `retry`."""
    reconnects: bool = False
    reads_store: bool = False
    """Whether the event may have taken effect, so that the store must be read before the handler runs again."""
    may_park: bool = False
    instead_of_parking: Retry | None = None
    """The further retries of a `run` with `park`, which is not meant to end at an event."""


RULES = {
    Kind.EVENT: Rule(at_least=None, may_park=True),
    Kind.CONFLICT: Rule(at_least=Retry(times=20, first_s=0.005, most_s=1.0)),
    Kind.UNAVAILABLE: Rule(at_least=Retry(times=1), reconnects=True),
    Kind.UNKNOWN_COMMIT: Rule(at_least=Retry(times=1), reconnects=True, reads_store=True),
    Kind.SCHEMA: Rule(at_least=None, instead_of_parking=Retry(most_s=5.0)),
    Kind.ABORTED: Rule(at_least=Retry(times=1)),
}


class End(Enum):
    """What happens when no retry is left."""

    PARK = auto()
    RAISE = auto()


def kind_of(error: BaseException, unrelated: BaseException | None = None, *, at_commit: bool = False) -> Kind:
    """Classify an error of a handler, of the store's statements or of a commit. See `cause_of` for `unrelated`."""
    cause = cause_of(error, unrelated)
    if cause is Cause.CONFLICT:
        return Kind.CONFLICT
    if cause in (Cause.REJECTED, None) and omits_column(error, unrelated):
        cause = Cause.MISSING
    if cause is Cause.MISSING and (at_commit or not isinstance(error, StoreUnavailable)):
        return Kind.SCHEMA  # other replicas may have the table, and the store's own tables are not migrated
    if at_commit:  # only the database's own refusal proves that nothing was committed
        return Kind.EVENT if cause in (Cause.DUPLICATE, Cause.REJECTED) else Kind.UNKNOWN_COMMIT
    if cause in (Cause.LOCKED, Cause.UNAVAILABLE) or isinstance(error, StoreUnavailable):
        return Kind.UNAVAILABLE
    return Kind.EVENT


def retry_for(kind: Kind, error: BaseException, retry: Retry | None) -> Retry | None:
    """Return `retry`, or None if it excludes this failure. It can exclude only a failure of the event."""
    return None if retry is not None and kind is Kind.EVENT and _is_excluded(error, retry.exclude) else retry


def decide(kind: Kind, failures: int, retry: Retry | None, *, can_park: bool, jitter: float) -> float | End:
    """Return the delay in seconds before the next attempt, or what happens instead.

    Args:
        kind: The kind of the latest failure.
        failures: The number of failures of that kind, including the latest.
        retry: The argument of `run`.
        can_park: Whether there is an event to park, and a dead-letter topic.
        jitter: A random number from 0 to 1. It keeps conflicting transactions from meeting again.
    """
    rule = RULES[kind]
    own_s = None if rule.at_least is None else rule.at_least.wait_s(failures)
    if kind is Kind.CONFLICT and own_s is not None:
        return own_s * (1 + jitter) / 2
    if retry is not None and (wait_s := retry.wait_s(failures)) is not None:
        return wait_s
    if own_s is not None:
        return own_s
    if can_park and rule.instead_of_parking is not None:
        return rule.instead_of_parking.wait_s(failures) or End.RAISE
    return End.PARK if rule.may_park and can_park else End.RAISE
