"""The metrics and spans of real subscribers."""

import asyncio
import gc
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from harness.thread_sequencer import ThreadSequencer
from opentelemetry import baggage, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from operations.domain import publish, values
from prometheus_client import CollectorRegistry, generate_latest
from waiting import wait_until

from totalorder import AsyncSubscriber, Retry, Subscriber, SubscriberCollector
from totalorder.subscriber.handlers import feeder

pytestmark = pytest.mark.broker
TRACE, PARENT = "4bf92f3577b34da6a3ce929d0e0e4736", "00f067aa0ba902b7"


@pytest.fixture
def job(broker, new_topic, unique_name):
    with ThreadSequencer(broker.bootstrap_servers, unique_name("shop"), [new_topic("orders")]) as running:
        running.arguments = {"id": "billing", "domain": running.domain, "bootstrap_servers": running.servers}
        yield running


def test_the_collector_shows_what_a_stalled_subscriber_waits_for(job):
    collector, registry = SubscriberCollector(), CollectorRegistry()
    registry.register(collector)

    def scraped(name):
        return values(generate_latest(registry).decode()).get(f"totalorder_subscriber_{name}")

    with Subscriber(job.event_topics, stalled_after_s=0.5, **job.arguments) as subscriber:
        collector.add(subscriber)
        publish(job.servers, job.event_topics[0], 1)
        subscriber.ack(subscriber.poll(60))
        job.stamping.clear()
        publish(job.servers, job.event_topics[0], 2)
        wait_until(lambda: subscriber.poll(0.3) or scraped("stalled:billing"), "the stall is reported")
        assert scraped("wait_seconds:billing:stamps") >= 0.5
        assert (scraped("delivered_total:billing"), scraped("lag_events:billing")) == (1, 2)
        assert scraped("poll_age_seconds:billing") < scraped("poll_age_seconds:billing")
        job.stamping.set()
    assert (scraped("active:billing"), scraped("stalled:billing"), scraped("delivered_total:billing")) == (0, None, 1)


def test_the_collector_names_the_event_that_blocks_concurrent_handlers(job, monkeypatch):
    monkeypatch.setattr(feeder, "WINDOW_EVENTS", 2)
    collector, registry, seen = SubscriberCollector(), CollectorRegistry(), {}
    registry.register(collector)

    def is_blocked():
        seen.update(values(generate_latest(registry).decode()))
        return any("window_blocked" in name and "[0]@0" in name for name in seen)

    def handle(event):
        wait_until(is_blocked, "the event is named")
        subscriber.stop()

    with Subscriber(job.event_topics, **job.arguments) as subscriber:
        collector.add(subscriber)
        publish(job.servers, job.event_topics[0], 3)
        subscriber.run(handle, concurrency=2)
    assert [seen[f"totalorder_subscriber_{name}:billing"] for name in ("running_handlers", "window_events")] == [1, 2]


@pytest.mark.parametrize(("api", "concurrency"), [("threads", None), ("asyncio", None), ("threads", 2), ("asyncio", 2)])
def test_a_handlers_span_continues_the_producers_trace(job, api, concurrency, monkeypatch):
    exporter, provider, seen = InMemorySpanExporter(), TracerProvider(), []
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)

    def send():
        good = [("traceparent", f"00-{TRACE}-{PARENT}-01".encode()), ("baggage", b"tenant=a")]
        for headers in (good, [("traceparent", b"\xff not a trace")]):
            publish(job.servers, job.event_topics[0], 1, headers=headers)

    def handle(subscriber, event):
        seen.append((str(event.position), trace.get_current_span().get_span_context(), baggage.get_baggage("tenant")))
        if len(seen) == 1:
            raise ValueError("try again")
        if len(seen) == 3:
            subscriber.stop()

    async def run_async():
        async with AsyncSubscriber(job.event_topics, **job.arguments) as subscriber:
            SubscriberCollector().add(subscriber)
            send()
            await subscriber.run(lambda event: asyncio.to_thread(handle, subscriber, event), **options)

    options = {"retry": Retry(times=1), "concurrency": concurrency}
    if api == "asyncio":
        asyncio.run(run_async())
    else:
        with Subscriber(job.event_topics, **job.arguments) as subscriber:
            send()
            subscriber.run(lambda event: handle(subscriber, event), **options)
    failed, retried, unrelated = spans = exporter.get_finished_spans()
    for span in (failed, retried):
        assert (span.context.trace_id, span.parent.span_id) == (int(TRACE, 16), int(PARENT, 16))
    assert (unrelated.parent, failed.status.is_ok, retried.attributes["totalorder.attempt"]) == (None, False, 2)
    tenants = ("a", "a", None)
    assert seen == [(s.attributes["totalorder.position"], s.context, t) for s, t in zip(spans, tenants, strict=True)]
    assert (failed.kind, failed.attributes["messaging.destination.subscription.name"]) == (
        trace.SpanKind.CONSUMER,
        "billing",
    )


def test_a_closed_subscriber_keeps_no_threads_or_sockets(job):
    """The collector and the application may refer to it for a long time."""
    process, closed = psutil.Process(), []

    def threads():
        with suppress(OSError):  # A thread has just ended.
            return sum(path.read_text().startswith("rdk:") for path in Path("/proc/self/task").glob("*/comm"))
        return threads()

    gc.collect()
    before = threads(), process.num_fds()
    for _ in range(3):
        with Subscriber(job.event_topics, client="confluent", **job.arguments) as subscriber:
            closed.append(subscriber)
    wait_until(lambda: threads() <= before[0] and process.num_fds() < before[1] + 10, "everything is released")
