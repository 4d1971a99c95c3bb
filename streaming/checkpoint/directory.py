"""Reads `checkpoint_dir`, which holds `domain.json`, the lock file and Spark's checkpoint in `query/`."""

import base64
import contextlib
import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

from totalorder.errors import StateError
from totalorder.jobs.storage.files import FileStore
from totalorder.sequencer.wire.stamps import Source
from totalorder.streaming.checkpoint.domain_record import DomainRecord
from totalorder.streaming.checkpoint.offset_log import BatchEnd

RECORD = "domain.json"
QUERY = "query"
LOG_ENDS = "log-ends.json"
SEED = "seed"
"""The prefix of the file with a recovered checkpoint's initial state: `seed-0`, encoded in base64."""
_REMEDY = "Restore the checkpoint from a backup, or rebuild it with `totalorder recover`"
_OPERATOR = f"{QUERY}/state/0/_metadata/v2"
_SOURCE_PREFIXES = {"v1": "", "v2": "0:"}
"""What precedes the source's offset in each format of Spark's offset log. A checkpoint keeps its first format."""
_SCHEMA_PATH = re.compile(r'"[^"]*(/state/0/_stateSchema/[^"]*)"')


@dataclass(frozen=True, kw_only=True)
class CheckpointFacts:
    """A summary of a checkpoint.

    Attributes:
        record: The domain record, or None for a new checkpoint.
        planned: The newest batch in Spark's write-ahead log, or -1 if there is none.
        committed: The newest finished batch, or -1 if there is none.
        next_offsets: The offsets at which the batch after `committed` starts.
        planned_offsets: The offsets at which the batch `planned` ends.
        planned_ms: The time of the batch `planned`, which its stamps also carry.
        committed_cut: The number of the cut of the batch `committed`, or 0.
        planned_cut: The number of the last cut of the batch `planned`, or 0.
    """

    record: DomainRecord | None
    planned: int
    committed: int
    next_offsets: Mapping[Source, int]
    planned_offsets: Mapping[Source, int]
    planned_ms: int
    committed_cut: int = 0
    planned_cut: int = 0


def read_record(store: FileStore, where: str) -> DomainRecord | None:
    """Returns the domain record, or None for a new checkpoint. Raises StateError if it is damaged."""
    text = _text(store, RECORD, where)
    return None if text is None else DomainRecord.decode(text, f"{where}/{RECORD}")


def read_checkpoint(store: FileStore, where: str) -> CheckpointFacts:
    """Reads the domain record and the newest entries of Spark's logs. Raises StateError if any is damaged."""
    record = read_record(store, where)
    planned, committed = newest_batch(store, "offsets"), newest_batch(store, "commits")
    _check_commit(store, committed, where)
    _, next_offsets = _planned(store, record, committed, where)
    planned_ms, planned_offsets = _planned(store, record, planned, where)
    return CheckpointFacts(
        record=record,
        planned=planned,
        committed=committed,
        next_offsets=next_offsets,
        planned_offsets=planned_offsets,
        planned_ms=planned_ms,
        committed_cut=planned_end(store, record, committed, where).cut if record and committed >= 0 else 0,
        planned_cut=planned_end(store, record, planned, where).cut if record and planned >= 0 else 0,
    )


def settle(store: FileStore, query: str) -> None:
    """Updates the absolute path of the state schema, which Spark stores, so that a moved or copied checkpoint works.

    `query` is the current location of Spark's checkpoint, as a path or a URI.
    """
    root = json.dumps(query if "://" in query else f"file:{query}")[1:-1]
    for number in filter(str.isdecimal, store.names(_OPERATOR)):
        name = f"{_OPERATOR}/{number}"
        text = store.read(name) or ""
        settled = _SCHEMA_PATH.sub(lambda found: f'"{root}{found[1]}"', text)
        if settled != text:
            store.remove(f"{_OPERATOR}/.{number}.crc")  # Hadoop's checksum covers the old content.
            store.write(name, settled)


def read_seed(store: FileStore, record: DomainRecord, where: str) -> bytes | None:
    """Returns the initial state for the first batch of a recovered checkpoint.

    The result is None if that batch is committed or the checkpoint was not recovered. Raises StateError if the state is
    missing or damaged. The first batch is normally empty. After a merge of old shards it can also be the batch that the
    old query had planned, and it then starts from this state.
    """
    if record.recovered is None or newest_batch(store, "commits") >= 0:
        return None
    assert record.old_shards == 1, "old shards must be merged before the query starts"
    return seed_file(store, 0, record.recovered.seeds[0], where)


def seed_file(store: FileStore, shard: int, digest: str, where: str) -> bytes:
    """Returns the content of an initial state file. Raises StateError if it is missing or does not match the digest."""
    text = _text(store, f"{SEED}-{shard}", where)
    with contextlib.suppress(ValueError):
        if text is not None and seed_digest(data := base64.b64decode(text, validate=True)) == digest:
            return data
    raise StateError(
        f"Initial state file is {'missing' if text is None else 'damaged'}: {where}/{SEED}-{shard}",
        remedy="Run `totalorder recover` again",
    )


def write_seed(store: FileStore, data: bytes) -> None:
    """Writes the initial state for `read_seed`."""
    store.write(f"{SEED}-0", base64.b64encode(data).decode())


def seed_digest(data: bytes) -> str:
    """Returns the digest of an initial state, as stored in the domain record."""
    return hashlib.blake2b(data, digest_size=16).hexdigest()


def _text(store: FileStore, name: str, where: str) -> str | None:
    try:
        return store.read(name)
    except (UnicodeDecodeError, OSError) as error:
        raise StateError(f"Cannot read checkpoint file {where}/{name}: {error}", remedy=_REMEDY) from error


def newest_batch(store: FileStore, log: str) -> int:
    """Returns the newest batch in Spark's log "offsets" or "commits", or -1 if there is none."""
    return max((int(name) for name in store.names(f"{QUERY}/{log}") if name.isdecimal()), default=-1)


def _check_commit(store: FileStore, batch: int, where: str) -> None:
    """Raises StateError if Spark's commit file for the batch is damaged. Batch -1 has no file."""
    if batch < 0:
        return
    name = f"{QUERY}/commits/{batch}"
    content: object = None
    with contextlib.suppress(ValueError):
        _version, text, *_ = (_text(store, name, where) or "").splitlines()
        content = json.loads(text)
    if not isinstance(content, dict):
        raise StateError(f"Checkpoint file is damaged: {where}/{name} (commit of batch {batch})", remedy=_REMEDY)


def _planned(store: FileStore, record: DomainRecord | None, batch: int, where: str) -> tuple[int, dict[Source, int]]:
    """Returns a batch's time and end offsets from Spark's write-ahead log.

    For batch -1, the offsets are the start offsets of a recovered checkpoint, or empty. They are also empty without a
    domain record, which is needed to resolve topic numbers. The preflight checks report the missing record.
    """
    if batch < 0 or record is None:
        begin = record.beginning if record else None
        return 0, offsets_at(record, begin) if record and begin else {}
    with _readable(store, batch, where) as (metadata, _, end):
        return int(json.loads(metadata)["batchTimestampMs"]), offsets_at(record, end)


def logged_end(store: FileStore, where: str) -> str:
    """Returns the source's offset in the newest entry of Spark's write-ahead log as JSON, which is null without one."""
    if (batch := newest_batch(store, "offsets")) < 0:
        return "null"
    with _readable(store, batch, where) as (_, source, _):
        return source


def planned_end(store: FileStore, record: DomainRecord, batch: int, where: str) -> BatchEnd:
    """Reads a batch's end from Spark's write-ahead log. Raises StateError if the entry is missing or damaged."""
    with _readable(store, batch, where) as (_, _, end):
        offsets_at(record, end)
        return end


@contextlib.contextmanager
def _readable(store: FileStore, batch: int, where: str) -> Iterator[tuple[str, str, BatchEnd]]:
    """Yields a batch's metadata, and its end as text and decoded. Errors, also in the body, become StateError."""
    name = f"{QUERY}/offsets/{batch}"
    text = _text(store, name, where)
    try:
        version, *lines = (text or "").splitlines()
        _require_known_format(version, f"{where}/{name}")
        metadata, source, *_ = lines
        source = source.removeprefix(_SOURCE_PREFIXES[version])
        yield metadata, source, BatchEnd.decode(json.loads(source), f"{where}/{name}")
    except KeyError, TypeError, ValueError, AttributeError, IndexError:
        state = "missing" if text is None else "damaged"
        raise StateError(
            f"Checkpoint file is {state}: {where}/{name} (offsets of batch {batch})", remedy=_REMEDY
        ) from None


def _require_known_format(version: str, file: str) -> None:
    if version not in _SOURCE_PREFIXES and re.fullmatch(r"v\d+", version):
        raise StateError(
            f"Unsupported format of Spark's offset log: {file} has {version}, which a newer Spark wrote",
            remedy="Run the release that wrote it, or rebuild the checkpoint by running `totalorder recover` with an "
            "empty directory",
        )


def offsets_at(record: DomainRecord, end: BatchEnd) -> dict[Source, int]:
    """Returns the next offset of every event partition and of the control topic at the end of a batch.

    Raises IndexError for a topic number that is not in the record.
    """
    topics = record.numbered()
    return {
        Source(topics[number].name, topics[number].topic_id, partition): offset
        for number, offsets in end.ends.items()
        for partition, offset in enumerate(offsets)
    }
