"""A Reader's `until="end"`."""

import threading

from totalorder.errors import Error
from totalorder.sequencer.wire.control import Answer, Grant
from totalorder.sequencer.wire.stamps import StampedBatch
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.options import Options
from totalorder.subscriber.session.reader_session import ReaderSession
from totalorder.subscriber.sync.tracker import CHECK_S, EndTracker, Request, Scope


class ReadingTracker(EndTracker):
    """Ends a session at the first batch that covers the end offsets. Create it before the session is started."""

    def __init__(self, session: ReaderSession, options: Options) -> None:
        super().__init__(options, lambda: Scope(choice.topics, choice.pattern, self._topic_by, 0))
        self._session = session
        choice = session.choice
        session.watcher = self
        self._topic_by = ""
        self._request: Request | None = None
        self._present = self._through = 0
        """The last stamped g at the start, and the same or the end of a later batch that was needed."""

    def take_answer(self, answer: Answer, /) -> None:
        """See Observer."""
        super().take_answer(answer)
        if isinstance(answer, Grant):
            self._topic_by = answer.topic_by

    def start(self) -> None:
        """Fetch the end offsets, after the session has started. Raises SyncTimeout after `outage_timeout_s`."""
        from totalorder.kafka.log.ends import stamped_ends  # importing the library must not import a client

        options = self._options
        ended = threading.Event()
        self._present, cut = self._through, _ = self._session.newest
        request = self.open(ended.set, needs_acks=False)

        # The stamps name only the partitions that advance, so they do not show how far an idle one is stamped.
        try:
            stamped = stamped_ends(options.domain, options.bootstrap_servers, options.kafka or {}, cut)
        except Error as error:
            stamped = {}
            LOG.warning('until="end" cannot read the cuts, so it may time out on an idle partition: %s', error.what)

        with self.lock:
            self.horizon.deliver(self._through, 0, stamped)
        self._request = request

        while request.rest is None:
            ended.wait(CHECK_S / 10)
            self.waited(CHECK_S / 10)
        self._advance()

    def take_stamps(self, batch: StampedBatch, /) -> None:
        """See Observer. The session's machine gets the batch afterwards, so it never passes the end."""
        if self._request is not None and not self._request.is_done:
            super().take_stamps(batch)
            self._through = max(self._through, batch.g)
        self._advance()

    def _advance(self) -> None:
        with self.lock:
            self.horizon.deliver(self._through, 0, {})
            self.settle()
        if self._request is not None and self._request.is_done:
            self._request = None
            self.close()
            self._session.end_at(self._through)

    def waited(self, seconds: float) -> None:
        """Note a poll of Kafka. Raises SyncTimeout if the end has not come closer for `outage_timeout_s`."""
        if (request := self._request) is None:
            return
        if request.error is not None:
            raise request.error
        timeout_s = self._options.outage_timeout_s
        if request.is_done:
            self._advance()
        elif self.stalled_s(request, seconds, min(self._session.frontier_g, self._present)) > timeout_s:
            raise self.reason(request).timed_out('Reading until="end"', timeout_s)
