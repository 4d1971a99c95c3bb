"""Makes a topic join or leave at one place in the order, so that every replica reads the same events."""

import time
from collections.abc import Iterable
from contextlib import closing

from totalorder.errors import Error, SettingsError
from totalorder.service.batches.program import Program
from totalorder.service.bookkeeping import own_topic
from totalorder.service.history.leadership import HANDOVER_S
from totalorder.service.history.records import Status, Topics
from totalorder.service.worker.chore import Chore
from totalorder.service.worker.history_log import History
from totalorder.service.worker.publisher import Publisher
from totalorder.subscriber.in_memory import ServiceClients
from totalorder.subscriber.session.resume.completeness import has_had_records

_CHECK_S = 0.2
_REPEAT_S = 10.0


def check_no_earlier_events(program: Program, topics: Topics, known: Iterable[Status], clients: ServiceClients) -> None:
    """Raise SettingsError if this code adds a topic whose events so far no replica would apply."""
    joined = {*topics.handled, *(topic for status in known for topic in status.topics.handled)}
    added = sorted(program.handlers.keys() - joined)
    if not added or program.settings.options.get("initial") == "now":
        return

    with closing(clients.transport(())) as transport:
        late = [topic for topic in added if has_had_records(transport, topic)]
    if late:
        raise SettingsError(
            f"Added topic has earlier events: the service would never apply those of {', '.join(map(repr, late))}",
            remedy='To start it at its next event, pass initial="now" for one start. To apply them all, give the '
            "service a new name and empty databases",
        )


class TopicChanger(Chore):
    """Publishes the topics of this code, once its release is the newest. A topic stays while any replica needs it."""

    def __init__(self, program: Program, history: History, publisher: Publisher, clients: ServiceClients) -> None:
        super().__init__(program.settings.id, "change its topics")
        self._program = program
        self._history = history
        self._publisher = publisher
        self._clients = clients
        self._lead_due_at = time.monotonic() + HANDOVER_S
        self._sent: Topics | None = None
        self._sent_at = 0.0

    def _step(self) -> float | None:
        settings = self._program.settings
        with self._history.changed:
            agreement = self._history.agreement
            current = agreement.topics
            known = list(agreement.statuses.values())
            epoch = agreement.leadership.lead.epoch
            is_newest = agreement.leadership.is_newest and agreement.loss is None
            needed = {topic for each in agreement.others() if not each.is_stopped for topic in each.handles}

        handled = tuple(sorted({*self._program.handlers, *needed.intersection(current.handled)}))
        own = current.own if current.own in needed else settings.own_topic
        if (handled, own) == (current.handled, current.own):
            self._note_success()
            return _REPEAT_S
        if not is_newest:
            return self._clients.pause_s(_CHECK_S) if time.monotonic() < self._lead_due_at else _CHECK_S

        wanted = Topics(handled=handled, own=own, epoch=max(epoch, current.epoch))
        topic = settings.home().names.services
        if wanted == self._sent:
            if time.monotonic() < self._sent_at + _REPEAT_S:
                return _CHECK_S
            self._note_failure(Error("Its message has not arrived", remedy=own_topic.unread(topic)))

        check_no_earlier_events(self._program, current, known, self._clients)  # catching up may have taken long
        value = own_topic.encode(settings.name, own_topic.TOPICS, **wanted.model_dump())
        self._publisher.publish_message(topic, settings.name, value, lambda: not self._closed.is_set())
        self._sent = wanted
        self._sent_at = time.monotonic()
        return _CHECK_S

    def _disconnect(self) -> None:
        """The publisher belongs to the worker."""
