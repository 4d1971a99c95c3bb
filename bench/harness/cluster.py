"""Runs a temporary local broker and Spark session, and the queries that the benchmarks compare."""

import logging
import os
import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

import structlog
from pyspark.sql import SparkSession, functions as F  # noqa: N812
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.bench.harness.lifecycle import Resource
from totalorder.bench.harness.topics import create_topics
from totalorder.config import Settings, make_settings
from totalorder.jobs.spark import session
from totalorder.jobs.spark.process_io import configure_logging
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.local.broker import LocalBroker
from totalorder.sequencer.wire.control import Subscribe, encode_request
from totalorder.streaming.driver.preflight import own_topics
from totalorder.streaming.runner import Sequencer

_COPIES = "copy."
_CHECKPOINT_FILES = {"spark.sql.streaming.checkpointFileManagerClass"}
_SEND_S = 30
_MIN_FETCH, _MAX_FETCH, _ALL_FETCHES = 2**20, 2**23, 2**26
"""The tuned baseline's fetch sizes in bytes: the minimum and maximum per partition, and the overall total."""
# Spark caches the consumers of finished queries for five minutes, each with megabytes of fetched data. After
# a few queries they fill the heap, and every later batch causes a full garbage collection.
# A baseline needs one cached consumer per Kafka partition, so Spark's default capacity of 64 would thrash.
_CONSUMERS = {"spark.kafka.consumer.cache.capacity": "4096"} | {
    f"spark.kafka.consumer.{cache}.{setting}": value
    for cache in ("cache", "fetchedData.cache")
    for setting, value in (("timeout", "5s"), ("evictorThreadRunInterval", "1s"))
}


def copies_of(topics: Sequence[str]) -> tuple[str, ...]:
    """Returns the topics to which a baseline copies these."""
    return tuple(_COPIES + topic for topic in topics)


def log_only_warnings() -> None:
    """Quietens the jobs that run in this process."""
    configure_logging("console")
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.WARNING))


def subscribe(settings: Settings, subscriptions: Sequence[Sequence[str]]) -> None:
    """Creates the domain's internal topics and writes subscribe requests before the job's first run."""
    topics = TopicAdmin(settings)
    topics.create(own_topics(settings))
    topics.close()
    with kafka_clients.producer(settings.bootstrap_servers) as producer:
        for number, names in enumerate(subscriptions):
            request = Subscribe(
                id=f"s{number}", generation=1, nonce="n", topics=tuple(names), lease_s=0, stamps_ends={}
            )
            producer.send(settings.own_topics.control, value=encode_request(request))
        producer.flush(_SEND_S)


class Cluster(Resource):
    """A context manager for one broker and one Spark session, which is started with `settings` such as the master.

    All queries run in that session, one at a time, so they benefit equally from the code that the JVM has compiled.
    """

    spark: SparkSession

    def __init__(
        self, topics: Sequence[str], *, partitions: int = 1, spark: Mapping[str, str] = {}, **settings: object
    ) -> None:
        self.topics = tuple(topics)
        self._partitions = partitions
        self._given = {**settings, "spark": _CONSUMERS | dict(spark)}

    def _open(self, stack: ExitStack) -> None:
        log_only_warnings()
        self.folder = Path(tempfile.mkdtemp(prefix="totalorder-bench-"))
        stack.callback(shutil.rmtree, self.folder, ignore_errors=True)
        # Sets the log directory and listening address of a local cluster's executors.
        os.environ.update(SPARK_WORKER_DIR=str(self.folder / "work"), SPARK_LOCAL_IP="127.0.0.1")
        self.servers = stack.enter_context(LocalBroker()).bootstrap_servers
        create_topics(self.servers, [*self.topics, *copies_of(self.topics)], self._partitions)
        self.spark = session.start_session(self.settings("session"))
        stack.callback(session.stop_session, self.spark)

    def settings(self, domain: str, **more: object) -> Settings:
        """Returns the settings for a new domain over the cluster's topics."""
        own = {"domain": domain, "bootstrap_servers": self.servers, "checkpoint_dir": str(self.folder / domain)}
        return make_settings(**{"topics": self.topics, **self._given, **more, **own})

    def running(self, kind: str, settings: Settings, partitions: int = 1) -> AbstractContextManager[StreamingQuery]:
        """Runs the baseline if `kind` is "copy", the tuned baseline if it is "tuned", and otherwise the job."""
        if kind in ("copy", "tuned"):
            return self._copying(settings, partitions, tuned=kind == "tuned")
        return self.sequencing(settings)

    @contextmanager
    def sequencing(self, settings: Settings) -> Iterator[StreamingQuery]:
        """Runs the sequencer job and yields its query."""
        with Sequencer(settings, spark=self.spark) as sequencer:
            assert sequencer.query is not None
            yield sequencer.query

    @contextmanager
    def _copying(self, settings: Settings, partitions: int, *, tuned: bool) -> Iterator[StreamingQuery]:
        """Runs a baseline, which only copies the keys and values of each topic, and yields its query.

        The baseline uses Spark's and Kafka's defaults, except that it shares the job's checkpoint file system. With
        `tuned`, it also uses the job's read, write and code generation settings. `partitions` is the count per topic.
        """
        conf = session.query_conf(settings)
        # A backlog has many rows, and generated code reads them three times faster.
        if settings.starting_offsets == "earliest":
            conf["spark.sql.codegen.factoryMode"] = "FALLBACK"
        for name in conf.keys() - _CHECKPOINT_FILES:
            self.spark.conf.unset(name)
        session.apply(self.spark, conf if tuned else {name: conf[name] for name in conf.keys() & _CHECKPOINT_FILES})
        events = (
            self.spark.readStream.format("kafka").options(**self._reading(settings, partitions, tuned=tuned)).load()
        )
        copies = events.select(F.concat(F.lit(_COPIES), "topic").alias("topic"), "key", "value")
        query = (
            copies.writeStream.format("kafka")
            .options(**{"kafka.bootstrap.servers": self.servers}, **({"kafka.linger.ms": "0"} if tuned else {}))
            .option("checkpointLocation", str(self.folder / settings.domain / "query"))
            .start()
        )
        try:
            yield query
        finally:
            query.stop()

    def _reading(self, settings: Settings, partitions: int, *, tuned: bool) -> dict[str, str]:
        """Returns the Kafka source options of a baseline.

        The tuned options avoid two delays. A long poll at the end of a log blocks later offset lookups on the same
        connection. Spark also looks up two offsets after each poll, so the default 500 records or 1 MB per poll are too
        few for a backlog. The fetch size is capped because each partition's consumer keeps prefetched data in memory.
        """
        options = {
            "kafka.bootstrap.servers": self.servers,
            "subscribe": ",".join(settings.topics),
            "startingOffsets": settings.starting_offsets,
            "maxOffsetsPerTrigger": str(settings.max_events_per_batch),
        }
        if not tuned:
            return options
        fetched = max(_MIN_FETCH, min(_MAX_FETCH, _ALL_FETCHES // (partitions * len(settings.topics))))
        return options | {
            "kafka.fetch.max.wait.ms": "0",
            "kafka.max.poll.records": "50000",
            "kafka.max.partition.fetch.bytes": str(fetched),
            "kafka.isolation.level": "read_committed",
        }
