"""Builds the query: the source, the stateful operator, and the sink that runs the other stages."""

from pyspark import Accumulator
from pyspark.sql import (
    Column,
    DataFrame,
    SparkSession,
    functions as F,  # noqa: N812
)
from pyspark.sql.streaming.query import StreamingQuery

from totalorder.config import Settings
from totalorder.jobs.spark import session
from totalorder.jobs.spark.input_rows import input_rows_accumulator
from totalorder.sequencer.wire.signing import Signatures
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.checkpoint.replay import EarlierOutput
from totalorder.streaming.query.columns import FIGURES
from totalorder.streaming.query.operators import operator_conf, with_state
from totalorder.streaming.query.processor import OperatorPlan
from totalorder.streaming.query.progress import OBSERVED
from totalorder.streaming.query.sink import TriggerSink
from totalorder.streaming.query.warmup import warm
from totalorder.streaming.source import datasource
from totalorder.streaming.source.batches import TIME_MS
from totalorder.streaming.source.settings import SourceSettings

_KEY = "shard_key"
"""The grouping column, which is 0 in all rows. Checkpoints store its name."""


def start_query(
    spark: SparkSession,
    settings: Settings,
    record: DomainRecord,
    *,
    handover: SourceMailbox,
    earlier: EarlierOutput,
    signatures: Signatures | None,
    checkpoint: str,
    sink: TriggerSink,
) -> StreamingQuery:
    """Starts the query on the control topic and the record's event topics. Later topics arrive through the mailbox."""
    session.apply(spark, session.query_conf(settings) | operator_conf(record.operator))
    warm(spark)
    source = SourceSettings.of(settings, str(handover.folder))
    rows = datasource.read(spark, source)
    counter = input_rows_accumulator(spark) if session.is_observed(spark) else None
    stamped_records = sequence(
        rows, settings, record, source=source, earlier=earlier, signatures=signatures, input_rows=counter
    )
    writer = (
        stamped_records.observe(OBSERVED, F.max(FIGURES).alias(FIGURES))
        .writeStream.queryName(f"totalorder {settings.domain}")
        .option("checkpointLocation", checkpoint)
        .outputMode("update")
        .trigger(processingTime=f"{settings.spark_trigger_ms} milliseconds")
    )
    sink.attach(writer)
    return writer.start()


def sequence(
    rows: DataFrame,
    settings: Settings,
    record: DomainRecord,
    *,
    source: SourceSettings,
    earlier: EarlierOutput,
    signatures: Signatures | None,
    input_rows: Accumulator[int] | None,
) -> DataFrame:
    """Transforms the source's rows into rows with the schema `columns.OUTPUT`."""
    plan = OperatorPlan(
        config=record.engine_config(),
        starts=record.starts,
        source=source,
        earlier=earlier,
        fail_unroutable=settings.unroutable == "fail",
        signatures=signatures,
        is_recovered=record.recovered is not None,
        claim=record.claim,
        input_rows=input_rows,
    )
    keyed = rows.coalesce(1).withColumn(TIME_MS, batch_time_ms()).withColumn(_KEY, F.lit(0))
    return with_state(keyed.groupBy(_KEY), plan, record.operator)


def batch_time_ms() -> Column:
    """Returns the batch time. It comes from the write-ahead log, so a replayed batch gets the same value.

    Spark would inline the time as a constant and recompile the generated code for every batch. Wrapping it in a
    higher-order function, which Spark interprets, keeps the generated code the same.
    """
    return F.unix_millis(F.get(F.transform(F.array(F.current_timestamp()), lambda time: time), F.lit(0)))
