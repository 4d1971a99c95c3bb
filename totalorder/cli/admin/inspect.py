"""`totalorder inspect`: prints a domain's stamps or grants in readable form."""

import json
import textwrap
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from datetime import UTC, datetime
from heapq import merge
from itertools import groupby, islice
from typing import TYPE_CHECKING, Annotated

import typer

from totalorder.cli.options import DEFAULT_CONNECTION, Connection, Json, option, printable
from totalorder.errors import Error, SettingsError
from totalorder.kafka.scan import records_of

if TYPE_CHECKING:
    from rich.console import Console

    from totalorder.kafka.transport import Partition, Record, Transport
    from totalorder.sequencer.wire.control import Answer, Retired, Skipped
    from totalorder.sequencer.wire.stamps import Source, StampedBatch

_ENTRIES_SHOWN = 12
_MAX_SHOWN = 20
_Parts = list[tuple["StampedBatch", "Record"]]
_Frontier = dict[tuple[str, int], int]


def register(app: typer.Typer) -> None:
    """Add the command."""
    app.command("inspect", help="Show a domain's stamps or grants. --json includes digests.")(run)


def run(
    partition: Annotated[
        int | None, option("--partition -p", "Show only this stamps partition. Default: all.", min=0)
    ] = None,
    from_offset: Annotated[
        int | None,
        option("--from OFFSET", "Start at this offset. Needs --partition or --grants. Default: the oldest.", min=0),
    ] = None,
    limit: Annotated[
        int | None, option("--max -n", "Show at most this many batches or responses. Default: 20.", min=1)
    ] = None,
    last: Annotated[
        int | None,
        option(
            "--last", "Show this many of the newest batches or responses instead. Earlier ones are still read.", min=1
        ),
    ] = None,
    grants: Annotated[bool, option("--grants", "Show the grants topic instead of stamps.")] = False,
    connection: Connection = DEFAULT_CONNECTION,
    as_json: Json = False,
) -> None:
    """Reads from `--from`, or from the oldest record, to the current end. Changes nothing."""
    if from_offset is not None and partition is None and not grants:
        raise SettingsError(
            "--from is an offset in one partition, but the stamps topic has several",
            remedy="Give --partition with it, or --grants",
        )
    if limit is not None and last is not None:
        raise SettingsError(
            "--max and --last cannot be combined", remedy="Use --max for the oldest, or --last for the newest"
        )

    from rich.console import Console

    from totalorder.sequencer.wire.names import DomainTopics

    names = DomainTopics(domain=connection.domain)
    with connection.transport() as transport:
        console = Console(soft_wrap=True, highlight=False)
        if grants:
            (at,) = _partitions(transport, names.grants, 0)
            _show_answers(
                console, _some(_answered(records_of(transport, at, from_offset)), limit, last), as_json=as_json
            )
        else:
            read = [
                _batches(records_of(transport, at, from_offset), names.domain, at.number)
                for at in _partitions(transport, names.stamps, partition)
            ]
            _show_batches(console, _some(_with_frontiers(_by_batch(read)), limit, last), as_json=as_json)


def _some[T](all_: Iterator[T], limit: int | None, last: int | None) -> Iterable[T]:
    """Returns the first `limit` or the last `last` items, without holding more in memory."""
    return islice(all_, limit or _MAX_SHOWN) if last is None else deque(all_, maxlen=last)


def _partitions(transport: "Transport", topic: str, chosen: int | None) -> list["Partition"]:
    from totalorder.kafka.transport import Partition

    count = transport.partitions(topic)
    if not count:
        raise Error(f"There is no topic {topic}", remedy="Check --domain. `totalorder sequence` creates the topic.")
    if chosen is None:
        return [Partition(topic, number) for number in range(count)]
    if chosen >= count:
        raise SettingsError(f"{topic} has no partition {chosen}", remedy=f"Give a number from 0 to {count - 1}.")
    return [Partition(topic, chosen)]


# --- stamps -----------------------------------------------------------------------------------------------------------


def _batches(records: Iterator["Record"], domain: str, partition: int) -> Iterator[tuple["StampedBatch", "Record"]]:
    """Yields each complete batch of a stamps partition with its last record.

    Exact duplicates of earlier batches are left out, because they would break the order in which partitions are merged.
    """
    from totalorder.kafka.transport import headers_of
    from totalorder.sequencer.wire.chain import REMEMBERED_BATCHES
    from totalorder.sequencer.wire.stamps_codec import StampsAssembler

    assembler = StampsAssembler(domain=domain, partition=partition)
    recent: deque[tuple[str, str]] = deque(maxlen=REMEMBERED_BATCHES)
    for record in records:
        if (batch := assembler.add(record.value, headers_of(record))) is None:
            continue
        hashes = batch.digest, batch.checksum
        if hashes not in recent:
            recent.append(hashes)
        if hashes == recent[-1]:
            yield batch, record


def _by_batch(read: Sequence[Iterator[tuple["StampedBatch", "Record"]]]) -> Iterator[_Parts]:
    """Groups all partitions' parts of each batch. A batch that was rewritten appears again."""
    # Each partition is already in this order, but retention may make one start later than another.
    merged = merge(*read, key=lambda found: (found[0].batch, found[0].incarnation, found[0].partition))
    for _, found in groupby(merged, key=lambda found: found[0].batch):
        yield list(found)


def _with_frontiers(batches: Iterable[_Parts]) -> Iterator[tuple[_Parts, _Frontier]]:
    """Adds the next offset of every event partition that this batch or an earlier one has advanced."""
    frontier: _Frontier = {}
    for found in batches:
        advances = found[-1][0].next_offsets
        frontier = frontier | {(source.topic, source.partition): end for source, end in advances.items()}
        yield found, frontier


def _show_batches(console: "Console", batches: Iterable[tuple[_Parts, _Frontier]], *, as_json: bool) -> None:
    shown = False
    for found, frontier in batches:
        shown = True
        if as_json:
            for batch, record in found:
                print(json.dumps(_batch_json(batch, record, frontier), ensure_ascii=False))
        else:
            for _, written in groupby(found, key=lambda found: found[0].incarnation):
                _show_batch(console, list(written))
    if not shown and not as_json:
        console.print("No complete batch was found.")


def _batch_json(batch: "StampedBatch", record: "Record", frontier: _Frontier) -> dict[str, object]:
    return {
        "partition": batch.partition,
        "offset": record.offset,
        "batch": batch.batch,
        "incarnation": batch.incarnation,
        "time_ms": batch.time_ms,
        "g": batch.g,
        "control_g": batch.control_g,
        "min_subscriptions": batch.min_subscriptions,
        "advances": [[*source, offset] for source, offset in sorted(batch.next_offsets.items())],
        "frontier": [[*partition, offset] for partition, offset in sorted(frontier.items())],
        "previous_digest": batch.previous_digest,
        "digest": batch.digest,
        "checksum": batch.checksum or None,
        "stamps": [
            {
                "g": g,
                "topic": topic,
                "n": n,
                "kafka_topic": source.topic,
                "topic_id": source.topic_id,
                "partition": source.partition,
                "offset": offset,
                "crc32": crc,
                "keyframe": keyframe,
                "entries": entries,
            }
            for g, topic, n, source, offset, crc, keyframe, entries in _stamps(batch)
        ],
    }


_Stamp = tuple[int, str, int, "Source", int, int, bool, dict[str, int]]


def _stamps(batch: "StampedBatch") -> list[_Stamp]:
    """Returns (g, topic, n, source, offset, crc32, keyframe, entries) for each row, in the total order."""
    rows = batch.rows
    return sorted(
        (
            int(rows.g[row]),
            batch.names[int(rows.topic[row])],
            int(rows.n[row]),
            batch.sources[int(rows.source[row])],
            int(rows.offset[row]),
            int(rows.crc[row]),
            bool(rows.keyframe[row]),
            {batch.names[topic]: n for topic, n in rows.entries(row).items()},
        )
        for row in range(len(rows))
    )


def _show_batch(console: "Console", found: Sequence[tuple["StampedBatch", "Record"]]) -> None:
    """Prints the fields that all partitions of the batch share, then each partition's events."""
    batch, _ = found[0]
    when = datetime.fromtimestamp(batch.time_ms / 1000, UTC).isoformat(timespec="milliseconds")
    console.print(f"[bold]batch {batch.batch}[/]  {when}  incarnation {batch.incarnation}")
    console.print(f"  complete through g {batch.g}, responses through g {batch.control_g}")
    named = _names(batch.sources)
    ends = [f"{named[source]}<{end}" for source, end in sorted(batch.next_offsets.items())]
    _show_words(console, "event partitions that advanced, with their end offsets:", ends or ["(none)"])
    for each, record in found:
        if len(each.rows):
            _show_stamps(console, each, record)
    empty = [f"stamps[{record.partition}]@{record.offset}" for each, record in found if not len(each.rows)]
    if empty:
        _show_words(console, "no event:", empty)


def _names(sources: Iterable["Source"]) -> dict["Source", str]:
    """Returns a label for each event partition. It includes the topic id only if two topics have the same name."""
    listed = list(sources)
    topics = Counter(name for name, _ in {source.kafka_topic for source in listed})
    return {
        source: f"{source.topic}{f' ({source.topic_id})' if topics[source.topic] > 1 else ''}[{source.partition}]"
        for source in listed
    }


def _show_words(console: "Console", head: str, words: Sequence[str]) -> None:
    """Prints the words, wrapped to the console's width."""
    from rich.markup import escape

    lines = textwrap.wrap(
        f"{head} {' '.join(words)}",
        console.width,
        initial_indent="  ",
        subsequent_indent="    ",
        break_long_words=False,
        break_on_hyphens=False,
    )
    console.print(escape("\n".join(lines)))


def _show_stamps(console: "Console", batch: "StampedBatch", record: "Record") -> None:
    from rich.markup import escape
    from rich.table import Table

    console.print(escape(f"  stamps[{record.partition}]@{record.offset}"))
    table = Table(box=None, pad_edge=False, padding=(0, 2))
    table.add_column("    g", justify="right")
    for heading in ("topic#n", "event", "entries"):
        table.add_column(heading, overflow="fold")
    named = _names(batch.sources)
    for g, topic, n, source, offset, _, keyframe, entries in _stamps(batch):
        mark = "all: " if keyframe else ""
        shown = ", ".join(f"{name} {count}" for name, count in sorted(entries.items())[:_ENTRIES_SHOWN])
        more = f", … {len(entries) - _ENTRIES_SHOWN} more" if len(entries) > _ENTRIES_SHOWN else ""
        event = f"{named[source]}@{offset}"
        cells = (f"{topic}#{n}", event, f"{mark}{shown}{more}")
        table.add_row(f"    {g}", *(escape(printable(cell.encode())) for cell in cells))
    console.print(table)


# --- grants -----------------------------------------------------------------------------------------------------------


def _answered(records: Iterator["Record"]) -> Iterator[tuple["Answer", "Record"]]:
    from totalorder.sequencer.wire.control import decode_answer

    for record in records:
        if record.value is not None:
            yield decode_answer(record.value), record


def _show_answers(console: "Console", answers: Iterable[tuple["Answer", "Record"]], *, as_json: bool) -> None:
    from rich.markup import escape

    from totalorder.sequencer.wire.control import encode_answer

    shown = False
    for answer, record in answers:
        shown = True
        if as_json:
            print(json.dumps({"kafka_offset": record.offset} | json.loads(encode_answer(answer)), ensure_ascii=False))
        else:
            console.print(
                escape(f"@{record.offset:<6} g {answer.g:<8} {printable(_describe_response(answer).encode())}")
            )
    if not shown and not as_json:
        console.print("No response was found.")


def _describe_response(answer: "Answer") -> str:
    from totalorder.sequencer.wire.control import Ended, Grant, Rejection, Renewed, Retired, Skipped

    if isinstance(answer, Retired | Skipped):
        return f"{'retired' if isinstance(answer, Retired) else 'skipped':<11} {_of_topic(answer)}"
    who = f"{answer.id or '(unknown id)'} generation {answer.generation}"
    if isinstance(answer, Grant):
        clock = ", ".join(f"{topic} {answer.clock[topic]}" for topic in answer.topics[:_ENTRIES_SHOWN])
        more = f", … {len(answer.topics) - _ENTRIES_SHOWN} more" if len(answer.topics) > _ENTRIES_SHOWN else ""
        lease = f"lease {answer.lease_s} s" if answer.lease_s else "no lease"
        return f"granted     {who}, {lease}, from {clock}{more}"
    if isinstance(answer, Ended):
        return f"{answer.reason:<11} {who}"
    if isinstance(answer, Renewed):
        return f"renewed     {who}"
    if isinstance(answer, Rejection):
        return f"rejected    {who} (current): {answer.reason}"
    return f"repeated    {who}, answered at g {answer.answered_g}"


def _of_topic(answer: "Retired | Skipped") -> str:
    lost = [
        f"{answer.topic}[{partition}]@{first}" + (f" to {end - 1}" if end - first > 1 else "")
        for partition, (first, end) in sorted(answer.lost.items())
    ]
    more = f", … {len(lost) - _ENTRIES_SHOWN} more partitions" if len(lost) > _ENTRIES_SHOWN else ""
    loss_summary = f"lost, never stamped: {', '.join(lost[:_ENTRIES_SHOWN])}{more}" if lost else "nothing is lost"
    return f"Kafka topic {answer.topic} ({answer.topic_id}), requested by {answer.id}; {loss_summary}"
