"""The README's live subscriber, in a thread of the test."""

from concurrent.futures import ThreadPoolExecutor

from waiting import JOB_BOUND_S, wait_until

import totalorder as to

TAUGHT = {"live": True, "initial": "earliest"}
PATIENT = {"start_timeout_s": JOB_BOUND_S, "outage_timeout_s": JOB_BOUND_S}


class LiveService:
    """Runs until the end of its `with` block, which raises any error that the test has not taken with `outcome`.

    `events` are those whose handlers have returned, in that order. `run` has further arguments of `Subscriber.run`.
    """

    def __init__(self, topics, *, handler=lambda _: None, run=None, **options):
        self.events = []
        self.subscriber = to.Subscriber(topics, **TAUGHT | PATIENT | options)
        self._handler = handler
        self._may_fail = False
        thread = ThreadPoolExecutor(1)
        self._running = thread.submit(self._serve, run or {})
        thread.shutdown(wait=False)

    def __enter__(self):
        return self

    def __exit__(self, kind, *_):
        self.subscriber.stop()
        error = self._running.exception(JOB_BOUND_S)
        if error is not None and kind is None and not self._may_fail:
            raise error

    def _serve(self, arguments):
        with self.subscriber:
            self.subscriber.run(self._handle, **arguments)

    def _handle(self, event):
        self._handler(event)
        self.events.append(event)

    @property
    def values(self):
        return [event.value for event in self.events if not isinstance(event, to.Lost)]

    def until(self, condition, what):
        """Wait for a condition or the end of the service. `run` logs the error that ends it."""
        wait_until(lambda: self._running.done() or condition(), what, bound_s=JOB_BOUND_S)

    def receive(self, values):
        """Wait until the service has handled these values or has ended. Return all values that it has handled."""
        self.until(lambda: set(values) <= set(self.values), "the service handles the events")
        return self.values

    def outcome(self):
        """Return the error that has ended the service, or None."""
        self._may_fail = self._running.done()
        return self._running.exception() if self._may_fail else None
