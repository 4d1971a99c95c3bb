"""Keeps the newest state of each subscription, from the records of the grants and positions topics."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from totalorder.errors import WireError
from totalorder.monitoring.observation import Subscription
from totalorder.sequencer.wire.control import Ended, Grant, Link, Renewed, Retired, Skipped, decode_answer
from totalorder.sequencer.wire.damage import Damage, damage_in
from totalorder.sequencer.wire.names import is_live_nonce
from totalorder.sequencer.wire.position import AcknowledgedProgress, SavedPosition, decode_saved
from totalorder.sequencer.wire.stamps import KafkaTopic, Source


class Listed(NamedTuple):
    """A subscription, the position from which a process would resume, and what a live one has finished after that."""

    subscription: Subscription
    progress: AcknowledgedProgress | None
    finished: Mapping[Source, int] | None


class SubscriptionTable:
    """Takes the records of each partition in log order.

    Attributes:
        retired: The Kafka topics that the job no longer stamps.
        skipped: The position of the last loss that the job has recorded in each Kafka topic.
        damaged: The ranges that repairs have accepted as lost.
    """

    def __init__(self) -> None:
        self.retired: set[KafkaTopic] = set()
        self.skipped: dict[KafkaTopic, int] = {}
        self.damaged: set[Damage] = set()
        self._links: dict[str, tuple[Link, int]] = {}
        self._renewals: dict[str, Renewed] = {}
        self._saves: dict[bytes, tuple[bytes, int]] = {}

    def add_response(self, value: bytes | None, time_ms: int) -> None:
        """Adds a record of the grants topic. A stale duplicate changes nothing. Raises WireError if it is invalid."""
        answer = None if value is None else decode_answer(value)
        if isinstance(answer, Grant | Ended):
            if answer.id not in self._links or answer.g > self._links[answer.id][0].g:
                self._links[answer.id] = answer, time_ms
        elif isinstance(answer, Renewed):
            if answer.g >= self._renewals.get(answer.id, answer).g:
                self._renewals[answer.id] = answer
        elif isinstance(answer, Retired):
            self.retired.add(KafkaTopic(answer.topic, answer.topic_id))
        elif isinstance(answer, Skipped):
            topic = KafkaTopic(answer.topic, answer.topic_id)
            self.skipped[topic] = max(answer.g, self.skipped.get(topic, 0))
            if (damage := damage_in(answer)) is not None:
                self.damaged.add(damage)

    def add_position(self, key: bytes | None, value: bytes | None, time_ms: int) -> None:
        """Adds a record of the positions topic. Only the last one of each key is ever decoded."""
        if key is not None and value is not None:
            self._saves[key] = value, time_ms
        elif key is not None:
            self._saves.pop(key, None)

    @property
    def positions(self) -> Mapping[bytes, tuple[bytes, int]]:
        """The current value and timestamp of each key in the positions topic."""
        return self._saves

    def link(self, id: str) -> Link | None:  # noqa: A002
        """Returns the newest grant or end of an id."""
        return self._links[id][0] if id in self._links else None

    @property
    def live_ids(self) -> list[str]:
        """The ids whose subscriptions have not ended."""
        return [id_ for id_, (link, _) in self._links.items() if isinstance(link, Grant)]

    def subscriptions(self) -> Iterator[Listed]:
        """Yields each subscription that was not unsubscribed."""
        saves = self._newest_saves()
        for id_, (link, granted_ms) in self._links.items():
            if isinstance(link, Ended) and link.reason != "expired":
                continue
            saved, saved_ms = saves.get(id_, (None, None))
            progress = saved.position if saved else AcknowledgedProgress.at(link) if isinstance(link, Grant) else None
            found = Subscription(
                id=id_,
                generation=link.generation,
                topics=link.topics if isinstance(link, Grant) else tuple(sorted(link.clock)),
                g=progress.g if progress else link.g,
                saved_ms=saved_ms,
                expires_ms=self._expires_ms(link, granted_ms),
                is_expired=isinstance(link, Ended),
                is_live=isinstance(link, Grant) and is_live_nonce(link.nonce),
                shares_partitions=progress is not None and progress.topic_by != "topic",
                condition=saved.condition if saved else None,
            )
            yield Listed(found, progress, saved.finished if saved else None)

    def _expires_ms(self, link: Link, granted_ms: int) -> int | None:
        if isinstance(link, Ended) or not link.lease_s:
            return None
        renewal = self._renewals.get(link.id)
        return renewal.expires_ms if renewal and renewal.g > link.g else granted_ms + 1000 * link.lease_s

    def _newest_saves(self) -> dict[str, tuple[SavedPosition, int]]:
        newest: dict[str, tuple[SavedPosition, int]] = {}
        for value, time_ms in self._saves.values():
            with suppress(WireError):  # The topic also holds records of standbys and of multi-site subscribers.
                saved = decode_saved(value)
                if saved.id not in newest or saved.age > newest[saved.id][0].age:
                    newest[saved.id] = saved, time_ms
        return newest
