"""Raises a partition's end offset without giving its consumers a record.

Each empty transaction leaves a marker, which takes an offset and which consumers skip at every isolation level. Such a
transaction holds back no consumer if its producer is killed.
"""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial
from typing import Any

from totalorder.config import Settings
from totalorder.errors import Error
from totalorder.kafka.connection.protocol import Api
from totalorder.kafka.producing.brokers import (
    ADD_PARTITIONS,
    END_TRANSACTION,
    INIT_PRODUCER_ID,
    Brokers,
    Refused,
    check,
)
from totalorder.sequencer.wire.stamps import Source

_PRODUCERS, _MARKERS_EACH = 16, 200
_TRANSACTION_MS = 60_000


def pad(settings: Settings, source: Source, missing: Callable[[], int]) -> None:
    """Writes markers in rounds, until `missing` returns no positive number. Other producers may write meanwhile."""
    cancelled = threading.Event()
    with ThreadPoolExecutor(_PRODUCERS) as pool:
        try:
            while (count := min(missing(), _PRODUCERS * _MARKERS_EACH)) > 0:
                numbers = range(min(count, _PRODUCERS))
                shares = [len(range(number, count, _PRODUCERS)) for number in numbers]
                list(pool.map(partial(_write_markers, settings, source, cancelled), numbers, shares))
        except Refused as error:
            raise Error(
                f"Kafka refused the transaction markers for {source.topic}[{source.partition}]: {error}",
                remedy=f"Allow Write on that topic and on the transactional ids with the prefix {settings.domain}."
                "repair, and run this command again",
            ) from None
        finally:
            cancelled.set()


def _write_markers(settings: Settings, source: Source, cancelled: threading.Event, number: int, count: int) -> None:
    name = f"{settings.domain}.repair.{number}"
    with closing(Brokers(settings.bootstrap_servers, settings.kafka, name, cancelled=cancelled)) as brokers:

        def request(api: Api, *fields: object) -> Any:
            return brokers.retrying(partial(_request, brokers, api, *fields), settings.broker_timeout_s)

        found = request(INIT_PRODUCER_ID, _TRANSACTION_MS)
        author = found.producer_id, found.producer_epoch
        for _ in range(count):
            if cancelled.is_set():
                return
            request(ADD_PARTITIONS, *author, [(source.topic, [source.partition])])
            request(END_TRANSACTION, *author, False)
        request(INIT_PRODUCER_ID, _TRANSACTION_MS)  # Kafka responds once the last marker is written.


def _request(brokers: Brokers, api: Api, *fields: object) -> Any:
    response = brokers.request_coordinator(api, *fields)
    if api is ADD_PARTITIONS:
        topics = response.results_by_topic_v3_and_below
        check(*(each.partition_error_code for topic in topics for each in topic.results_by_partition))
    else:
        check(response.error_code)
    return response
