"""OpenTelemetry spans for handlers. Without the extra `otel`, nothing is traced."""

import sys
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from typing import Any

from totalorder.errors import Error
from totalorder.subscriber.event import Event, Lost, describe_error
from totalorder.subscriber.redaction import redacted

TRACING_MODULE = "opentelemetry.trace"
"""An application that traces has imported this module to set up its provider. Others pay for one lookup."""
_NOTHING = nullcontext()


def handler_span(event: Event | Lost, *, id: str, attempt: int = 1) -> AbstractContextManager[Any]:  # noqa: A002
    """Return a context manager with a span for handling an event. `run` uses it for each attempt.

    The span continues the trace in the event's `traceparent` header, and records an exception that leaves the block.

        for event in subscriber:
            with handler_span(event, id="billing"):
                handle(event)
            subscriber.ack(event)

    Args:
        event: The event.
        id: The subscriber id, for the span's attributes.
        attempt: The number of this attempt, from 1.

    Returns:
        A context manager that yields the span, or None if the application does not use OpenTelemetry.
    """
    if TRACING_MODULE not in sys.modules or isinstance(event, Lost):
        return _NOTHING
    from opentelemetry import propagate, trace

    headers = {name.lower(): value.decode("ascii", "replace") for name, value in event.headers if value is not None}
    attributes: dict[str, str | int | bool] = {
        "messaging.system": "kafka",
        "messaging.operation.type": "process",
        "messaging.operation.name": "process",
        "messaging.destination.name": event.kafka_topic,
        "messaging.destination.partition.id": str(event.partition),
        "messaging.kafka.offset": event.offset,
        "messaging.destination.subscription.name": id,
        "totalorder.topic": event.topic,
        "totalorder.redelivered": getattr(event, "redelivered", event.tag == "redelivered"),
        "totalorder.attempt": attempt,
    }

    with suppress(Error):  # An event has no position with late limits, or with min_subscriptions = 2.
        attributes["totalorder.position"] = str(event.position)

    parent = propagate.extract(headers)
    return _within(parent, trace.get_tracer("totalorder"), f"process {event.kafka_topic}", attributes)


@contextmanager
def _within(parent: Any, tracer: Any, name: str, attributes: dict[str, str | int | bool]) -> Iterator[Any]:
    """Make the producer's context current, with its baggage, and start the span in it."""
    from opentelemetry import context, trace

    token = context.attach(parent)
    try:
        with tracer.start_as_current_span(
            name,
            kind=trace.SpanKind.CONSUMER,
            attributes=attributes,
            record_exception=False,  # it would record a database's rows and parameters
            set_status_on_exception=False,
        ) as span:
            try:
                yield span
            except Exception as error:
                span.record_exception(redacted(error))
                span.set_status(trace.StatusCode.ERROR, describe_error(error))
                raise
    finally:
        context.detach(token)
