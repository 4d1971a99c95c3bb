"""The confluent-kafka Transport for live delivery, which returns every record as soon as it arrives."""

import time
from collections.abc import Mapping
from typing import Any

from totalorder.kafka.base_transport import TopicDescription, is_lively
from totalorder.kafka.config import plain_names
from totalorder.kafka.librdkafka.transport import LibrdkafkaTransport, _IdRequest
from totalorder.kafka.live import AT_ONCE, BACKOFF, PAUSE_MS, TRUST_S, IdChecks, Pacer
from totalorder.kafka.transport import Record

_FAR_S, _MAX_ROUND_TRIP_S = 0.02, 0.5
"""The round trip from which a link counts as far, and the most that is credited to it."""
_QUIET_PER_ACTIVE = 3
"""A check covers all topics unless there are more quiet ones than this for each active one."""


class LibrdkafkaLiveTransport(LibrdkafkaTransport):
    """Reads all partitions with one consumer, so that one fetch waits for all of them. It is not used for writing."""

    def __init__(self, bootstrap_servers: str, kafka: Mapping[str, str] | None = None, **limits: Any) -> None:
        given = plain_names(kafka or {})
        # librdkafka then pauses after each fetch that brought records, and until those are taken.
        self._pacing = {"queued.min.messages": "1", BACKOFF: given.get(BACKOFF, str(PAUSE_MS))}
        super().__init__(bootstrap_servers, {**(kafka or {}), **AT_ONCE}, **limits)
        self._checks, self._pacer = IdChecks(), Pacer(given)

    def _poll(self, timeout_s: float) -> list[Record]:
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
