"""Formats a trace as lines for people, and as an object for programs."""

from collections.abc import Iterator
from contextlib import suppress
from dataclasses import asdict
from typing import Any

from totalorder.cli.options import shown
from totalorder.cli.subscribe import bytes_field
from totalorder.common.text import time_text
from totalorder.sequencer.wire.receipts import REJECTED
from totalorder.sinks.trace.timeline import Coverage, Delivery, EventTrace, SubscriberTrace, Trace

_TIME_WIDTH, _DELAY_WIDTH = 24, 10
_SHOWN_KEY_BYTES = 100
_OUTCOMES = {
    None: "delivered, outcome unknown",
    "filtered": "filtered out",
    "unacknowledged": "delivered, but not acknowledged before its process closed",
    "unstarted": "not started before its process closed",
    "skipped": "removed by compaction",
}
_STATES = {
    "passed": "passed; outcome unknown",
    "waiting": "waiting",
    "skipped": "not reported, although later events were",
    "unsubscribed": "unsubscribed before it finished the event",
    "unknown": "subscribed, but has sent no receipts",
}


def lines(trace: Trace, *, now_ms: int) -> Iterator[str]:
    """Yields the events in the total order, and then what the tables cover."""
    for event in trace.events:
        yield from _event_lines(event)
        yield ""

    if trace.is_lost:
        yield "That offset was lost before it was stamped: Kafka had deleted it, or its topic was retired."
    elif not trace.matches:
        yield "No event in the tables matches."
    elif trace.matches > len(trace.events):
        yield f"These are the last {len(trace.events):,} of {trace.matches:,} events. Use --limit to see more."
    yield from _coverage_lines(trace.coverage, now_ms)


def _event_lines(event: EventTrace) -> Iterator[str]:
    title = f"{shown(event.kafka_topic)}, partition {event.partition}, offset {event.offset}"
    if event.topic != event.kafka_topic:
        title += f", topic {shown(event.topic)}"
    if event.key is not None:
        title += f", key {_key_text(event.key)}"
    yield title
    if (origin := event.copy_of) is not None:
        site = "" if origin.site is None else f" at site {shown(origin.site)}"
        yield f"  a copy of {shown(origin.topic)}, partition {origin.partition}, offset {origin.offset}{site}"

    steps = [
        (event.published_ms, "published"),
        (event.ordered_ms, "ordered"),
        (event.stamped_ms, f"stamped: g {event.g}"),
    ]
    timed = [(time_ms, text) for time_ms, text in steps if time_ms is not None]
    untimed = []
    for subscriber in event.subscribers:
        name = shown(subscriber.subscriber)
        reported = (delivery for delivery in subscriber.deliveries if not delivery.inferred)
        timed += ((delivery.time_ms, f"{name}: {_delivery_text(delivery)}{_notes(delivery)}") for delivery in reported)
        if subscriber.state in _STATES:
            untimed.append(f"{name}: {_state_text(subscriber)}")
    untimed += (f"the replicas of {shown(service)} DIFFER at this event" for service in event.differing)

    for time_ms, text in sorted(timed, key=lambda step: step[0]):
        is_start = event.published_ms is None or text == "published"
        delay = "" if is_start else _delay(time_ms - (event.published_ms or 0))
        yield f"  {time_text(time_ms):{_TIME_WIDTH}} {delay:>{_DELAY_WIDTH}}  {text}"
    for text in untimed:
        yield f"  {'':{_TIME_WIDTH}} {'':{_DELAY_WIDTH}}  {text}"


def _delivery_text(delivery: Delivery) -> str:
    if delivery.is_reset:
        return "skipped by a reset"
    if delivery.outcome == "acknowledged" and (delivery.error or "").startswith(REJECTED):
        return f"rejected ({shown((delivery.error or '').removeprefix(REJECTED))})"
    text = _OUTCOMES.get(delivery.outcome) or shown(delivery.outcome or "")
    if delivery.tag in ("lost", "lost again"):
        text = "got a loss notice instead"
    if delivery.attempts and (delivery.attempts > 1 or delivery.error):
        text += f" after {delivery.attempts:,} attempt{'s' if delivery.attempts > 1 else ''}"
    if delivery.error:
        text += f" ({shown(delivery.error)})"
    if delivery.tag not in (None, "lost", "compacted"):
        text += f", tagged {shown(delivery.tag or '')}"
    return text


def _notes(delivery: Delivery) -> str:
    digest = "" if delivery.digest is None else f", digest {delivery.digest:08x}"
    return digest if delivery.code_version is None else f"{digest}, code {shown(delivery.code_version)}"


def _state_text(subscriber: SubscriberTrace) -> str:
    text = _STATES[subscriber.state]
    if subscriber.state == "waiting" and subscriber.last_receipt_ms is not None:
        text += f"; its last receipt is from {time_text(subscriber.last_receipt_ms)}"
    return text


def _coverage_lines(coverage: Coverage, now_ms: int) -> Iterator[str]:
    if coverage.first_ms is None or coverage.stamped_ms is None:
        yield "The tables have no complete batch with events yet. Run `totalorder lineage` to fill them."
        return

    yield f"The tables have stamps from {time_text(coverage.first_ms)} to {_aged(coverage.stamped_ms, now_ms)}."
    receipts = "no receipts" if coverage.receipt_ms is None else f"receipts to {_aged(coverage.receipt_ms, now_ms)}"
    yield f"They have {receipts}. Times are in UTC."
    for column, events in coverage.unsearched.items():
        if events:
            yield f"{events:,} of their {coverage.events:,} events have no recorded {column}, and cannot match."


def _key_text(key: bytes) -> str:
    """Returns a key as text, or as the digits that --key-hex takes."""
    head, more = key[:_SHOWN_KEY_BYTES], "…" if len(key) > _SHOWN_KEY_BYTES else ""
    with suppress(UnicodeDecodeError):
        if key.decode().isprintable():
            return head.decode(errors="ignore") + more
    return f"0x{head.hex()}{more}"


def _aged(time_ms: int, now_ms: int) -> str:
    age = f"{_duration(abs(now_ms - time_ms))} {'ago' if now_ms >= time_ms else 'ahead of this clock'}"
    return f"{time_text(time_ms)}, {age}"


def _delay(delay_ms: int) -> str:
    return f"{'-' if delay_ms < 0 else '+'}{_duration(abs(delay_ms))}"


def _duration(duration_ms: int) -> str:
    for unit, unit_ms in (("d", 86_400_000), ("h", 3_600_000), ("min", 60_000), ("s", 1_000)):
        if duration_ms >= unit_ms:
            return f"{duration_ms / unit_ms:,.1f} {unit}"
    return f"{duration_ms} ms"


def as_object(trace: Trace) -> dict[str, Any]:
    """Returns the fields of a trace. A key that is not UTF-8 appears as `key_base64`, as in `subscribe --json`."""
    fields = asdict(trace)
    for event in fields["events"]:
        event.update(bytes_field("key", event.pop("key")))
        for subscriber in event["subscribers"]:
            for delivery in subscriber["deliveries"]:
                del delivery["subscriber"]
    return fields
