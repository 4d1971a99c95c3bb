"""Converts a checkpoint in which a release up to 0.12 divided the state among several shards.

Spark cannot change the number of a query's state partitions. So the job starts a new query from the merged state, as it
does after a recovery, but with the same identity and incarnation. If the old query had planned a batch that it did not
commit, that becomes the first batch of the new query, with its offsets and its time.

The result goes to the folder of a new run (runs.py), which counts only once it is complete. A conversion that is
interrupted therefore leaves the old checkpoint in use, and the next start repeats it. Nothing is read from Kafka.
"""

import json
from collections.abc import Callable, Mapping
from dataclasses import replace
from hashlib import blake2b

from pyspark.sql import SparkSession

from totalorder.config import Settings
from totalorder.errors import StateError
from totalorder.jobs.spark.session import apply, query_conf
from totalorder.jobs.spark.supplied import isolated
from totalorder.jobs.storage.files import FileStore
from totalorder.sequencer.old_shards import merge
from totalorder.sequencer.state import Shard, State, decode_shard, initial_state
from totalorder.sequencer.state_validation import check_state
from totalorder.streaming.checkpoint import directory, runs
from totalorder.streaming.checkpoint.directory import LOG_ENDS, QUERY, RECORD
from totalorder.streaming.checkpoint.domain_record import DomainRecord, Operator, RecoveryPoint
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.driver.query_runner import query_checkpoint
from totalorder.streaming.source.initial_state import write_initial_state
from totalorder.streaming.source.rows import seed_in

_DIGEST_BYTES = 16
_REMEDY = "Restore the checkpoint from a backup, or rebuild it with `totalorder recover`"


def has_old_shards(store: FileStore, where: str) -> bool:
    """Returns whether a checkpoint needs the conversion. Raises StateError if it is damaged."""
    record = directory.read_record(store, where)
    return record is not None and record.old_shards > 1


def copy_or_convert(settings: Settings, spark: Callable[[], SparkSession], source: FileStore, run: runs.Run) -> None:
    """Fills a new run's folder from the previous checkpoint. Raises StateError if that is damaged."""
    where = runs.path_of(source, settings.checkpoint_dir)
    if not has_old_shards(source, where):
        runs.copy(source, run)
        return

    old = directory.read_checkpoint(source, where)
    assert old.record is not None
    record = replace(old.record, old_shards=1)
    if old.committed >= 0:
        query = query_checkpoint(settings, source)
        directory.settle(source, query)
        values = state_values(spark(), settings, query, old.committed, record.operator)
        end = directory.planned_end(source, record, old.committed, where)
        state = _merged(_stored_shards(values, where), old.record, where)
        begin = BatchEnd(cut=end.cut, order=0, ends=end.ends)
        record = replace(record, recovered=write_initial_state(run, state, begin))
    elif record.recovered is not None:
        state = _merged(_initial_shards(source, record.recovered, where), old.record, where)
        record = replace(record, recovered=write_initial_state(run, state, record.recovered.begin))

    if old.planned > old.committed:
        _plan_again(source, old.planned, run)
    if (log_ends := source.read(LOG_ENDS)) is not None:
        run.write(LOG_ENDS, log_ends)
    run.write(RECORD, record.encode())


def state_values(
    spark: SparkSession, settings: Settings, query: str, batch: int, operator: Operator
) -> dict[int, bytes]:
    """Returns the values in Spark's state store after a batch.

    Each shard's hot part is under its grouping key, and its cold part under that key's bitwise complement.
    """
    spark = isolated(spark)
    apply(spark, query_conf(settings))
    spark.streams.resetTerminated()  # The first use of `streams` starts the coordinator that state stores need.
    reader = spark.read.format("statestore").option("batchId", batch)
    if operator == "transformWithState":
        rows = reader.option("stateVarName", "part").load(query).select("key", "value").collect()
        return {key[0]: bytes(value[0]) for key, value in rows}

    rows = reader.load(query).select("key", "value.groupState.hot", "value.groupState.cold").collect()
    return {at: bytes(part) for (key,), hot, cold in rows for at, part in ((key, hot), (~key, cold))}


def _stored_shards(values: Mapping[int, bytes], where: str) -> list[Shard]:
    shards = []
    for key in {max(key, ~key) for key in values}:
        hot, cold = values.get(key, b""), values.get(~key, b"")
        if hot[:_DIGEST_BYTES] != blake2b(cold, digest_size=_DIGEST_BYTES).digest():
            raise _damaged(where, "a part of a shard's state is missing or belongs to another batch")
        shards.append(decode_shard(hot[_DIGEST_BYTES:], cold))
    return sorted(shards, key=lambda shard: shard.number)


def _initial_shards(store: FileStore, recovered: RecoveryPoint, where: str) -> list[Shard]:
    rows = (directory.seed_file(store, shard, digest, where) for shard, digest in enumerate(recovered.seeds))
    return [decode_shard(seed.hot, seed.cold) for seed in map(seed_in, rows) if seed is not None]


def _merged(shards: list[Shard], record: DomainRecord, where: str) -> State:
    if not shards and record.recovered is None:  # The domain has stamped nothing. The query checks this in Kafka.
        return initial_state(record.engine_config())
    if len(shards) != record.old_shards:
        raise _damaged(where, f"it has the states of {len(shards)} of its {record.old_shards} shards")

    try:
        state = merge(shards)
        check_state(state, state.hot.batch)
    except ValueError as error:
        raise _damaged(where, str(error)) from None
    state.require(record.engine_config())
    return state


def _plan_again(source: FileStore, batch: int, run: runs.Run) -> None:
    """Makes a planned batch the first one in the new query's log. Its entry fixes the number of state partitions."""
    version, metadata, *offsets = (source.read(f"{QUERY}/offsets/{batch}") or "").splitlines()
    content = json.loads(metadata)
    content["conf"]["spark.sql.shuffle.partitions"] = "1"
    run.write(f"{QUERY}/offsets/0", "\n".join([version, json.dumps(content), *offsets]))
    if (query_id := source.read(f"{QUERY}/metadata")) is not None:
        run.write(f"{QUERY}/metadata", query_id)


def _damaged(where: str, why: str) -> StateError:
    return StateError(f"Cannot merge the shards of {where}: {why}", remedy=_REMEDY)
