"""The confluent-kafka Transport for live delivery, which returns every record as soon as it arrives."""

import math
import time
from collections.abc import Mapping
from functools import partial
from typing import Any

from totalorder.kafka.base_transport import TopicDescription, is_lively
from totalorder.kafka.builtin.live_transport import BuiltinLiveTransport
from totalorder.kafka.config import plain_names
from totalorder.kafka.librdkafka.resting import LentLog
from totalorder.kafka.librdkafka.transport import LibrdkafkaTransport, _IdRequest
from totalorder.kafka.live import AT_ONCE, BACKOFF, GAP_S, NEAR_S, PAUSE_MS, TRUST_S, IdChecks, Pacer
from totalorder.kafka.transport import Partition, Record

_FAR_S, _MAX_ROUND_TRIP_S = 0.02, 0.5
"""The round trip from which a link counts as far, and the most that is credited to it."""
_QUIET_PER_ACTIVE = 3
"""A check covers all topics unless there are more quiet ones than this for each active one."""
_LENT_WAIT_S, _RESTING_WAIT_S = 0.002, 0.5
"""The longest wait for the lent log before librdkafka is polled, and for librdkafka while the log rests."""


class LibrdkafkaLiveTransport(LibrdkafkaTransport):
    """Reads all partitions with one consumer, so that one fetch waits for all of them. It is not used for writing."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **limits: Any) -> None:
        given = plain_names(kafka or {})
        # librdkafka then pauses after each fetch that brought records, and until those are taken.
        self._pacing = {"queued.min.messages": "1", BACKOFF: given.get(BACKOFF, str(PAUSE_MS))}
        super().__init__(bootstrap_servers, {**(kafka or {}), **AT_ONCE}, **limits)
        self._checks, self._pacer = IdChecks(), Pacer(given)
        self._lent = LentLog(partial(BuiltinLiveTransport, bootstrap_servers, kafka, **limits))
        self._gap_at = -math.inf
        """When a partition last advanced without a record."""

    # --- the slice log's rests ----------------------------------------------------------------------------------------

    def try_rest(self, log: Partition) -> bool:
        """See RestingTransport. The first call only lends the log to the built-in client."""
        now = time.monotonic()
        if not self._others.is_drained or now < self._gap_at + GAP_S:
            return False
        if self._lent.partition == log:
            return self._lent.try_rest()
        is_read = self._by_id.id_of(log.topic) == log.topic_id and log[:2] in self._others.next
        if is_read and self._topics.round_trip_s <= NEAR_S and self._lent.lend(log, self.position(log), now):
            super().stop(log)
        return False

    def _take_back(self, partition: Partition) -> None:
        """Lets librdkafka read a partition again at once, if it is the lent log."""
        if partition == self._lent.partition:
            super().read(partition, self._lent.position)
            self._lent.end()

    def read(self, partition: Partition, offset: int) -> None:
        """See Transport."""
        self._take_back(partition)
        super().read(partition, offset)

    def stop(self, partition: Partition) -> None:
        """See Transport."""
        self._take_back(partition)
        super().stop(partition)

    def pause(self, partition: Partition) -> None:
        """See Transport."""
        self._take_back(partition)
        super().pause(partition)

    def resume(self, partition: Partition) -> None:
        """See Transport."""
        if partition == self._lent.partition:
            self._lent.wake(time.monotonic())
        else:
            super().resume(partition)

    def position(self, partition: Partition) -> int:
        """See Transport."""
        return self._lent.position if partition == self._lent.partition else super().position(partition)

    def vanished(self) -> list[Partition]:
        """See Transport."""
        found = list(dict.fromkeys([*super().vanished(), *self._lent.vanished()]))
        if self._lent.partition is not None and self._lent.partition in found:
            self.stop(self._lent.partition)
        return found

    def close(self) -> None:
        """See Transport."""
        try:
            self._lent.close()
        finally:
            super().close()

    # --- polling ------------------------------------------------------------------------------------------------------

    def _poll(self, timeout_s: float) -> list[Record]:
        lent = self._lent
        if lent.partition is None or lent.is_resting:
            return self._poll_paced(timeout_s)
        if lent.start_returning(time.monotonic()):
            super().read(lent.partition, lent.position)
        lent.fetch(min(timeout_s, _LENT_WAIT_S))
        return lent.merge(self._poll_paced(0.0))

    def _slice_s(self) -> float:
        is_settled = self._id_request is None and self._others.is_drained and not self._by_id.is_waiting
        return _RESTING_WAIT_S if self._lent.is_resting and is_settled else super()._slice_s()

    def _poll_paced(self, timeout_s: float) -> list[Record]:
        if (left_s := self._pacer.wait(timeout_s)) is None:
            return []
        if len(found := super()._poll(left_s)) < self._limit:  # Otherwise more may be buffered.
            self._pacer.fetched(found)
        return found

    def _only_waits(self) -> bool:
        """True between the fetches of a steady flow, where a check of topic ids is usually made in advance."""
        return is_lively(self._received_at) and self._others.is_drained and not self._by_id.due

    def _request_ids(self) -> None:
        """Confirms the records of recently checked topics, and repeats a check before it runs out.

        On a far link, a check stays valid for two more round trips. librdkafka fetches by topic id, so it needs those
        to learn the id of a recreated topic and to fetch from it. Every check then covers all topics, so that the next
        record of a quiet one does not wait for a round trip.
        """
        round_trip_s = min(self._topics.round_trip_s, _MAX_ROUND_TRIP_S)
        now, doubts = time.monotonic(), self._others.doubts()
        if doubts and self._lent.is_resting:  # The slice is then fetched while the topic's id is checked.
            self._lent.wake(now)
            self._gap_at = now if self._others.is_drained else self._gap_at
        ages = [(self._checks.age_s(doubt[0].topic, now), doubt) for doubt in doubts]
        for at, *_ in doubts:
            self._checks.note_records(at.topic, now)
        self._others.confirm([doubt for age_s, doubt in ages if age_s < TRUST_S + 2 * round_trip_s])
        self._others.doubt([doubt for age_s, doubt in ages if age_s > 0.8 * TRUST_S])
        if self._id_request is not None:
            return
        if self._others.doubtful and (round_trip_s > _FAR_S or self._are_many_active(now)):
            self._identify_at = 0.0
        super()._request_ids()
        self._time_request()

    def _are_many_active(self, now: float) -> bool:
        return (1 + _QUIET_PER_ACTIVE) * len(self._checks.active(now)) >= len(self._by_id.names)

    def _time_request(self) -> None:
        """Times a new request in the thread that sends it, so that the pause and the application do not count."""
        if (request := self._id_request) is not None:
            request.response.add_done_callback(lambda _: self._pacer.responded(time.monotonic() - request.sent_at))

    def _compare(self, request: _IdRequest) -> dict[str, TopicDescription]:
        described = super()._compare(request)
        self._checks.note(request.by_id & self._by_id.names, request.sent_at)
        return described
