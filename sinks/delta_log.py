"""Reads transactions from a table's log, whose files Delta's protocol specifies. Delta has no public API for them."""

import json
from collections.abc import Iterator

import pyarrow as pa
import pyarrow.parquet as pq

from totalorder.streaming.checkpoint.files import HadoopStore

LOG = "_delta_log"


def commit(files: HadoopStore, table: str, version: int) -> str | None:
    """Returns the text of a commit, or None if it has expired or does not exist yet."""
    return files.read(f"{table}/{LOG}/{version:020d}.json")


def commits(files: HadoopStore, table: str, *, after: int, through: int) -> Iterator[tuple[int, str]]:
    """Yields the versions and texts of the commits in this range, from the newest back to the first expired one."""
    for version in range(through, after, -1):
        if (text := commit(files, table, version)) is None:
            return
        yield version, text


def last_number(files: HadoopStore, table: str, version: int, app_id: str) -> int:
    """Returns a writer's last transaction number, at this version of the table or later, or 0."""
    for at, text in commits(files, table, after=-1, through=version):
        if numbers := _numbers(text.encode(), app_id):
            return max(numbers)
        if checkpoint := files.read_bytes(f"{table}/{LOG}/{at:020d}.checkpoint.parquet"):
            return max(_numbers(checkpoint, app_id), default=0)
    # Other kinds of checkpoint have names that only a listing gives, which is slow for the log of a busy table.
    names = (name for name in files.names(f"{table}/{LOG}") if ".checkpoint." in name and name[0].isdecimal())
    found = (files.read_bytes(f"{table}/{LOG}/{name}") or b"" for name in names)
    return max((number for data in found for number in _numbers(data, app_id)), default=0)


def _numbers(data: bytes, app_id: str) -> list[int]:
    """Returns the writer's transaction numbers in a file of the log, which is Parquet or has one JSON object a line."""
    if data.startswith(b"PAR1"):
        actions = pq.ParquetFile(pa.BufferReader(data)).read(["txn"]).drop_null().to_pylist()
    else:
        actions = [json.loads(line) for line in data.splitlines() if b'"txn"' in line]
    return [txn["version"] for action in actions if (txn := action.get("txn")) and txn["appId"] == app_id]
