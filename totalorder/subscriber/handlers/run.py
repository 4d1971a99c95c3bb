"""The entry point of `run`: validates its arguments, and runs the loop that they select."""

from contextlib import AsyncExitStack
from functools import partial

from totalorder.errors import SettingsError
from totalorder.subscriber.handlers.attempts import RunPlan
from totalorder.subscriber.handlers.batching.attempts import MAX_EVENTS
from totalorder.subscriber.handlers.batching.concurrent_loop import ConcurrentBatchLoop
from totalorder.subscriber.handlers.batching.loop import BatchLoop
from totalorder.subscriber.handlers.concurrent_loop import ConcurrentLoop
from totalorder.subscriber.handlers.feeder import WINDOW_EVENTS
from totalorder.subscriber.handlers.host import Host
from totalorder.subscriber.handlers.keys import KeysOf
from totalorder.subscriber.handlers.policy import Retry
from totalorder.subscriber.handlers.sequential_loop import SequentialLoop
from totalorder.subscriber.handlers.signals import ended_by_signals
from totalorder.subscriber.handlers.watch import HandlerWatch
from totalorder.subscriber.refusals import combination_error
from totalorder.subscriber.unstarted import has_yield, is_async_def
from totalorder.subscriber.validation import check_count

_WRAP = "If a decorator runs the handler to its end, call it from a plain function, and pass that"


async def run_handlers(host: Host, plan: RunPlan, *, signals: bool) -> None:
    """See `Subscriber.run`."""
    if plan.retry is not None and not isinstance(plan.retry, Retry):
        raise SettingsError(f"retry is not a Retry: {plan.retry!r}", remedy="Pass a totalorder.Retry, or omit it")
    check_handler_kind(plan.handler, is_async=host.is_async)
    _check(plan.concurrency, plan.keys)
    _check_batch_size(plan.batch_size, host)

    loop: SequentialLoop | ConcurrentLoop
    if plan.concurrency is None:
        loop = SequentialLoop(host, plan) if plan.batch_size is None else BatchLoop(host, plan, plan.batch_size)
    elif plan.batch_size is None:
        loop = ConcurrentLoop(host, plan, plan.concurrency)
    else:
        loop = ConcurrentBatchLoop(host, plan, plan.concurrency, plan.batch_size)

    async with AsyncExitStack() as stack:
        if signals:
            stack.enter_context(ended_by_signals(host.stop, loop.awaited, is_async=host.is_async))
        await host.call(partial(host.prepare, plan.park))
        if host.store is not None and host.is_async:
            await stack.enter_async_context(host.store.reserved_in_loop())

        with HandlerWatch(host, loop.oldest, loop.awaited).running():
            await loop.run()


def check_handler_kind(handler: object, *, is_async: bool) -> None:
    """Raise SettingsError if calling the handler may not run its body. A decorator could hide that from `run`."""
    if has_yield(handler):
        raise SettingsError("the handler is a generator, so its body would not run", remedy=f"Remove `yield`. {_WRAP}")
    if is_async_def(handler) and not is_async:
        raise SettingsError(
            "the handler is `async def`, but Subscriber.run() does not await it", remedy=f"Use AsyncSubscriber. {_WRAP}"
        )


def _check_batch_size(batch_size: int | None, host: Host) -> None:
    if batch_size is None:
        return
    check_count("batch_size", batch_size)
    if batch_size > MAX_EVENTS:
        raise SettingsError(f"batch_size = {batch_size} must be at most {MAX_EVENTS}")
    if host.store is None:
        raise combination_error({"batch_size": batch_size})


def _check(concurrency: int | None, keys: KeysOf | None) -> None:
    if concurrency is None:
        if keys is not None:
            raise combination_error({"keys": keys})
        return
    check_count("concurrency", concurrency)
    if concurrency > WINDOW_EVENTS:
        raise SettingsError(f"concurrency = {concurrency} must be at most {WINDOW_EVENTS}, the size of the window")
    if keys is not None and (not callable(keys) or is_async_def(keys)):
        raise SettingsError(
            f"keys = {keys!r:.100} is not a plain function",
            remedy="Pass a function from an event to its keys, such as lambda event: [event.key]",
        )
