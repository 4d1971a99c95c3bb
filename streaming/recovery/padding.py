"""Raises a partition's end offset with transaction markers.

Each empty transaction leaves a marker, which takes an offset. Clients that know transactions skip it at every isolation
level. The transactions are committed, because some clients fail at an abort marker that has no aborted records. Such a
transaction holds back no consumer if its producer is killed.
"""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import closing
from functools import partial
from typing import Any

from totalorder.config import Settings
from totalorder.errors import BrokerUnavailable, Error
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.connection.protocol import Api
from totalorder.kafka.kafka_python.replication import IN_SYNC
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
_FINISH_S = 3.0
"""How long an interrupted producer may take to commit its open transaction, which Kafka would otherwise abort."""


def obstacle(topics: TopicAdmin, source: Source) -> Error | None:
    """Returns an error if the partition has too few in-sync replicas to accept a marker.

    Kafka would accept the transaction, and then retry its marker hundreds of times a second until they are back.
    """
    topic, _, partition = source
    in_sync, replicas = topics.replicas(topic, partition)
    facts = topics.facts([topic]).get(topic)
    required = min(replicas, int(facts.configs.get(IN_SYNC) or 1) if facts else 1)
    if in_sync >= required:
        return None
    return Error(
        f"Too few in-sync replicas for transaction markers: {topic}[{partition}] has {in_sync}, and needs {required}",
        remedy=f"Wait until its replicas have caught up, or lower the topic's {IN_SYNC} during the repair. Then run "
        "this command again",
    )


def pad(settings: Settings, source: Source, missing: Callable[[], int]) -> None:
    """Writes markers in rounds, until `missing` returns no positive number. Other producers may write meanwhile."""
    stopping, cancelled = threading.Event(), threading.Event()
    write = partial(_write_markers, settings, source, stopping, cancelled)
    running: list[Future[None]] = []
    with ThreadPoolExecutor(_PRODUCERS) as pool:
        try:
            while (count := min(missing(), _PRODUCERS * _MARKERS_EACH)) > 0:
                shares = [len(range(number, count, _PRODUCERS)) for number in range(min(count, _PRODUCERS))]
                running = [pool.submit(write, number, share) for number, share in enumerate(shares)]
                for each in running:
                    each.result()
        except Refused as error:
            raise Error(
                f"Kafka refused the transaction markers for {source.topic}[{source.partition}]: {error}",
                remedy=f"Allow Write on that topic and on the transactional ids with the prefix {settings.domain}."
                "repair, and run this command again",
            ) from None
        except BrokerUnavailable as error:
            raise BrokerUnavailable(
                f"Kafka did not write the transaction markers for {source.topic}[{source.partition}]: {error.what}",
                remedy=f"Make sure that this topic and __transaction_state have leaders and their {IN_SYNC}, and run "
                "this command again",
            ) from None
        finally:
            stopping.set()
            try:
                wait(running, _FINISH_S)
            finally:
                cancelled.set()


def _write_markers(
    settings: Settings, source: Source, stopping: threading.Event, cancelled: threading.Event, number: int, count: int
) -> None:
    name = f"{settings.domain}.repair.{number}"
    with closing(Brokers(settings.bootstrap_servers, settings.kafka, name, cancelled=cancelled)) as brokers:

        def request(api: Api, *fields: object) -> Any:
            return brokers.retrying(partial(_request, brokers, api, *fields), settings.broker_timeout_s)

        found = request(INIT_PRODUCER_ID, _TRANSACTION_MS)
        author = found.producer_id, found.producer_epoch
        for _ in range(count):
            if stopping.is_set():
                return
            request(ADD_PARTITIONS, *author, [(source.topic, [source.partition])])
            request(END_TRANSACTION, *author, True)
        request(INIT_PRODUCER_ID, _TRANSACTION_MS)  # Kafka responds once the last marker is written.


def _request(brokers: Brokers, api: Api, *fields: object) -> Any:
    response = brokers.request_coordinator(api, *fields)
    if api is ADD_PARTITIONS:
        topics = response.results_by_topic_v3_and_below
        check(*(each.partition_error_code for topic in topics for each in topic.results_by_partition))
    else:
        check(response.error_code)
    return response
