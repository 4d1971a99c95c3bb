"""Rewrites the lineage tables of the first release in place, and records the schema version in all tables.

Each table is replaced in one Delta commit, so it is either old or current, and time travel still shows the old rows.
The lineage job resumes from the offsets and digests in the tables, so those are translated to the converted topics.
"""

import os
from collections.abc import Sequence

import pyarrow as pa
from pyspark.sql import (
    Column,
    DataFrame,
    SparkSession,
    Window,
    functions as F,  # noqa: N812
)

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.kafka.topic_ids import NamedPartition
from totalorder.sequencer.wire.stamps_codec import decode_part
from totalorder.sinks.audit.query.sql_text import literal
from totalorder.sinks.delta_api import in_sql, is_table
from totalorder.sinks.schema import DOMAIN_PROPERTY, TABLES, VERSION, VERSION_PROPERTY, check_version
from totalorder.sinks.tables import LineageTables, absent
from totalorder.upgrade.checkpoint import Checkpoint
from totalorder.upgrade.conversion import OffsetMap
from totalorder.upgrade.copying import ProgressCallback
from totalorder.upgrade.journal import FOLDER, Journal
from totalorder.upgrade.logs import Logs

_NEW_TABLE = "cuts"
_VIEW = "totalorder_converted"
_UNBOUNDED = 1 << 62


class TablesUpgrade:
    """The tables under one root. Raises SettingsError or StateError unless they are the lineage of this domain.

    Attributes:
        outdated: The tables that need a change.
    """

    def __init__(self, spark: SparkSession, root: str, settings: Settings) -> None:
        self._spark, self._settings = spark, settings
        self._root = root.rstrip("/") if "://" in root else os.path.abspath(root)
        self._tables = LineageTables(spark, self._root, settings.domain)
        self._properties: dict[str, dict[str, str]] = {}
        for name in TABLES:
            path = self._tables.path(name)
            if is_table(spark, path):
                self._properties[name] = self._checked_properties(path)
            elif name != _NEW_TABLE:
                raise absent(path)
        versions = {name: properties.get(VERSION_PROPERTY) for name, properties in self._properties.items()}
        self.outdated = tuple(name for name in TABLES if versions.get(name) != str(VERSION))

    def _checked_properties(self, path: str) -> dict[str, str]:
        rows = self._spark.sql(f"SHOW TBLPROPERTIES {in_sql(path)}").collect()
        properties = {str(key): str(value) for key, value in rows}
        if (domain := properties.get(DOMAIN_PROPERTY, "(none)")) != self._settings.domain:
            raise StateError(f"Table belongs to another domain: {path} is for domain {domain}", remedy="Check --tables")
        check_version(path, properties.get(VERSION_PROPERTY))
        return properties

    def run(self, checkpoint: Checkpoint, progress: ProgressCallback) -> None:
        """Upgrades the tables. The domain's topics must already be converted."""
        existing = [name for name in self.outdated if name in self._properties]
        for done, name in enumerate(existing):
            progress("converting the lineage tables", done, len(self.outdated))
            path, frame = self._tables.path(name), self._tables.frame(name)
            if {*frame.columns, *TABLES[name].added} == set(TABLES[name].names):
                with self._tables.turn():
                    self._spark.sql(f"ALTER TABLE {in_sql(path)} SET TBLPROPERTIES ('{VERSION_PROPERTY}'='{VERSION}')")
            else:
                self._replace(name, frame, _Rows(self._spark, self._settings, checkpoint).converted(name, frame))
        if self.outdated:  # This creates the missing table and adds missing columns.
            progress("converting the lineage tables", len(existing), len(self.outdated))
            self._tables.open()
        progress("converting the lineage tables", len(self.outdated), len(self.outdated))

    def _replace(self, name: str, old: DataFrame, converted: DataFrame) -> None:
        table = TABLES[name]
        converted = converted.withColumns({column.name: F.lit(None) for column in table.to_add(converted.columns)})
        rows = converted.select(
            *(
                F.col(column.name).cast(column.type).alias(column.name, metadata={"comment": column.comment})
                for column in table.columns
            )
        )
        if (before := old.count()) != (after := rows.count()):
            raise AssertionError(f"the conversion of {name} turns {before} rows into {after}")
        # The protocol properties describe the table, and cannot be set.
        kept = {
            key: value
            for key, value in self._properties[name].items()
            if key != "clusteringColumns" and not key.startswith(("delta.feature.", "delta.min"))
        }
        properties = ", ".join(f"{literal(key)} = {literal(value)}" for key, value in (kept | table.properties).items())
        # Delta accepts clustering only in SQL or on an empty table.
        rows.createOrReplaceTempView(_VIEW)
        with self._tables.turn():
            self._spark.sql(
                f"REPLACE TABLE {in_sql(self._tables.path(name))} USING delta CLUSTER BY ({', '.join(table.layout)}) "  # noqa: S608
                f"COMMENT {literal(table.comment)} TBLPROPERTIES ({properties}) AS SELECT * FROM {_VIEW}"
            )


class _Rows:
    """Converts the rows of the tables whose columns have changed."""

    def __init__(self, spark: SparkSession, settings: Settings, checkpoint: Checkpoint) -> None:
        journal = checkpoint.journal()
        if journal is None:
            raise StateError(
                f"Cannot convert the lineage tables: {settings.checkpoint_dir} has no upgrade journal in {FOLDER}",
                remedy="Use the checkpoint directory that was upgraded",
            )
        self._spark, self._settings = spark, settings
        self._journal: Journal = journal
        ids = checkpoint.old_record().topic_ids
        self._ids = F.create_map(*(F.lit(text) for pair in ids.items() for text in pair))

    def converted(self, name: str, frame: DataFrame) -> DataFrame:
        """Returns the rows with all current columns."""
        journal = self._journal
        if name == "batches":
            return self._batches(frame)
        if name == "subscriptions":
            frame = frame.withColumns(dict.fromkeys(("kafka_topic", "topic_id", "lost"), F.lit(None)))
            return self._moved(frame, "grants_offset", [journal.grants], F.lit(0), F.col("grants_offset"))
        frame = frame.withColumn("topic_id", self._id_of(F.col("kafka_topic")))
        if name == "events":
            return self._moved(frame, "stamps_offset", journal.stamps, F.col("stamps_partition"), F.col("batch"))
        partition, offset = F.col("receipts_partition"), F.col("receipts_offset")
        return self._moved(frame, "receipts_offset", journal.receipts, partition, offset)

    def _id_of(self, topic: Column) -> Column:
        """A faulty subscriber's receipt can name any topic."""
        return F.coalesce(F.try_element_at(self._ids, topic), F.lit(""))

    def _batches(self, frame: DataFrame) -> DataFrame:
        # An old batch lists every event partition, and a current one only those that it advances.
        frontiers = frame.select("batch", "next_offsets").dropDuplicates(["batch"])
        before = frontiers.select("batch", F.lag("next_offsets").over(Window.orderBy("batch")).alias("before"))
        advanced = F.coalesce(F.array_except("next_offsets", "before"), F.col("next_offsets"))
        with_ids = F.transform(
            advanced,
            lambda end: F.struct(
                end["kafka_topic"], self._id_of(end["kafka_topic"]), end["partition"], end["next_offset"]
            ),
        )
        partition, batch = F.col("stamps_partition"), F.col("batch")
        changed = {"next_offsets": with_ids, "cut": batch, "digest": self._digest(frame)}
        frame = frame.join(before, "batch").withColumns(changed)
        frame = self._moved(frame, "stamps_offset", self._journal.stamps, partition, batch)
        return self._moved(frame, "next_stamps_offset", self._journal.stamps, partition, batch + 1)

    def _digest(self, batches: DataFrame) -> Column:
        """Returns the digests with the newest one of each partition replaced, which links the old and new chains."""
        journal, digests = self._journal, {}
        with Logs(self._settings) as logs:
            held = logs.ranges(self._settings.own_topics.stamps)
            for partition, batch in batches.groupBy("stamps_partition").agg(F.max("batch")).collect():
                at, offset = (
                    NamedPartition(self._settings.own_topics.stamps, partition),
                    journal.stamps[partition][batch + 1],
                )
                if batch == journal.batch:
                    digests[f"{partition}/{batch}"] = journal.digests[partition]
                elif offset >= held[at][0]:  # Otherwise the next batch has expired, which the lineage job reports.
                    following = next(logs.read({at: (offset, offset + 1)}))
                    digests[f"{partition}/{batch}"] = decode_part(following.value).previous_digest
        new = F.create_map(*(F.lit(text) for pair in digests.items() for text in pair)).cast("MAP<STRING,STRING>")
        return F.coalesce(F.try_element_at(new, F.concat_ws("/", "stamps_partition", "batch")), F.col("digest"))

    def _moved(
        self, frame: DataFrame, name: str, maps: Sequence[OffsetMap], partition: Column, number: Column
    ) -> DataFrame:
        """Sets the column `name` to `maps[partition][number]`."""
        pieces = []
        for index, offsets in enumerate(maps):
            following = [*offsets.pieces[1:], (_UNBOUNDED, _UNBOUNDED)]
            for at, ((first, offset), (end, end_offset)) in enumerate(zip(offsets.pieces, following, strict=True)):
                pieces.append((index, first if at else -1, end, offset - first, end_offset - 1))
        columns = ("_partition", "_first", "_end", "_shift", "_most")
        table = self._spark.createDataFrame(pa.table(list(zip(*pieces, strict=True)), names=columns))
        matches = (partition == F.col("_partition")) & (number >= F.col("_first")) & (number < F.col("_end"))
        moved = F.greatest(F.lit(0), F.least(number + F.col("_shift"), F.col("_most")))
        return frame.join(F.broadcast(table), matches).withColumn(name, moved).drop(*columns)
