"""Converts librdkafka's fetch errors and timeouts to totalorder errors."""

import time
from collections.abc import Sequence

from confluent_kafka import KafkaError

from totalorder.errors import BrokerUnavailable, Error, StateError
from totalorder.jobs.reading.ranges import Range, ReadPlan
from totalorder.jobs.reading.records import OnQuiet, removed
from totalorder.kafka.auth.history import history_of
from totalorder.kafka.librdkafka.last_error import LastError
from totalorder.text import few

_END = int(KafkaError._PARTITION_EOF)
_OUT_OF_RANGE = {KafkaError._AUTO_OFFSET_RESET, KafkaError.OFFSET_OUT_OF_RANGE, KafkaError._LOG_TRUNCATION}
_REFUSED = {KafkaError.TOPIC_AUTHORIZATION_FAILED, KafkaError.CLUSTER_AUTHORIZATION_FAILED}
_DAMAGED = {
    KafkaError._BAD_MSG,
    KafkaError._BAD_COMPRESSION,
    KafkaError._NOT_IMPLEMENTED,
    KafkaError.MSG_SIZE_TOO_LARGE,
}
"""After these errors, librdkafka skips the records that it could not read, which would leave a gap."""
_NAMED = 5
QUIET_S = 0.5
"""How long no records may arrive before `SilenceTimer` checks for the cause."""


class SilenceTimer:
    """Measures how long none of the requested records have arrived. It starts when it is created."""

    def __init__(self, plan: ReadPlan, on_quiet: OnQuiet) -> None:
        self._bound_s, self._on_quiet = plan.silence_s, on_quiet
        self.begin()

    def begin(self) -> None:
        """Restarts the timer because records have arrived."""
        now_s = time.monotonic()
        self.since_s, self._deadline_s, self._ask_s = now_s, now_s + self._bound_s, now_s + QUIET_S

    def is_over(self) -> bool:
        """Returns whether the plan's `silence_s` has passed. Until then, calls `on_quiet` once every `QUIET_S`."""
        now_s = time.monotonic()
        if now_s >= self._deadline_s:
            return True
        if now_s >= self._ask_s:
            self._on_quiet()
            self._ask_s = time.monotonic() + QUIET_S
        return False  # Records may have arrived while the callback ran.


class RangeErrors(LastError):
    """Interprets the errors that librdkafka reports while it reads offset ranges."""

    def raise_final_refusal(self, plan: ReadPlan) -> None:
        """Raises SettingsError if a broker refused the login and that is final."""
        if self._refusal:
            self.raise_refusal(plan.bootstrap_servers, history_of(plan.bootstrap_servers, plan.kafka))

    def is_final(self, code: int) -> bool:
        """Returns whether librdkafka cannot continue in the partition without leaving a gap."""
        return code in _OUT_OF_RANGE or code in _DAMAGED

    def of_partition(self, code: int, text: str, offset: int, wanted: Range, at: int) -> int:
        """Handles a partition error at `offset`, or raises it if it is not transient.

        Everything before `at` has been read. Returns the new value of `at`.
        """
        name = f"{wanted.topic}[{wanted.partition}]"
        if code == _END:
            return max(at, offset)
        if self.is_final(code):
            if offset >= wanted.end:  # The error only affects records that were prefetched after the range.
                return offset
            if code in _OUT_OF_RANGE:
                return self._raise_if_deleted(text, offset, wanted, at)
            raise StateError(
                f"Cannot read a record: {name}, between offsets {wanted.begin} and {wanted.end}: {text}",
                remedy="Check the broker's log and disk. Another replica may have an intact copy",
            )
        if code in _REFUSED:
            raise Error(f"Not authorized to read {name}: {text}", remedy="Grant the job READ on the topic")
        self._message = f"{name}: {text}"
        return at

    def _raise_if_deleted(self, text: str, offset: int, wanted: Range, at: int) -> int:
        """Raises for removed offsets, unless librdkafka is repeating an error from an earlier position."""
        if offset < at:
            return at
        raise removed(wanted, text)

    def silent(self, plan: ReadPlan, missing: Sequence[tuple[Range, int]]) -> BrokerUnavailable:
        """Returns the timeout error for incomplete ranges. `missing` pairs each range with its first unread offset."""
        named = [f"{part.topic}[{part.partition}] {begin} to {part.end}" for part, begin in sorted(missing, key=_first)]
        return BrokerUnavailable(
            f"Fetch timed out: Kafka at {plan.bootstrap_servers} sent no records for {plan.silence_s:g} s. Still "
            f"missing: {few(named, _NAMED)}{self.hint()}",
            remedy=self.remedy,
        )


def _first(part: tuple[Range, int]) -> tuple[str, int]:
    return part[0].topic, part[0].partition
