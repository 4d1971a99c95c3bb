"""`HistoryMirror`: copies the other sites' `<domain>.history` into the home's, by the rules in `history`."""

import math
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import cached_property
from typing import Any

from totalorder.errors import BrokerUnavailable, Error, EventsLost
from totalorder.export.history import Progress, Write, is_local, mark_of, may_need_own_seal, seal_record
from totalorder.export.limits import LOG
from totalorder.export.settings import ExportSettings
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.scan import read_range, records_of
from totalorder.kafka.service_topics import create_service_topics
from totalorder.kafka.transport import Partition, Record, Transport
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.membership import Absence, Membership, Rejoin, decode_entry
from totalorder.sites.federation import Site
from totalorder.sites.session.transports import OUTAGE_S, SiteTransports
from totalorder.sites.subscribing import FederationSubscriptionSource
from totalorder.subscriber import Subscriber
from totalorder.subscriber.api.event_stream import StreamInternals

_POLL_S = 0.2
"""A poll returns as soon as a record arrives. This only limits how long a seal or `close` goes unnoticed."""
_RETRY_S = 1.0
_WARN_S = 60.0
_WINDOW = 256
"""The number of records that one step of the backward search reads."""
_SEALED_SEARCH = 16 * _WINDOW
"""Beyond so many records, it is cheaper to repeat the seal record of a site that is still sealed."""
_SKEW_MS = 600_000
"""How far a seal's slice time may be ahead of the broker's time of its seal record."""
_MAX_POLLS = 16
_SMALL_BYTES = 8 << 10
_MAX_RECORD_BYTES = 8 << 20


class HistoryMirror:
    """Runs a thread for each site until `close`. Only a federation's export with a home has any."""

    def __init__(self, settings: ExportSettings, subscriber: Subscriber[Any]) -> None:
        self._closed = threading.Event()
        source = StreamInternals(subscriber).source
        if settings.home is None or not isinstance(source, FederationSubscriptionSource):
            return

        directory = source.subscription.stream.directory
        home = directory.federation.site(settings.home)
        for site in directory.federation.sites:
            mirror = _SiteMirror(site, home, directory.membership, self._closed)
            threading.Thread(target=mirror.run, name=f"totalorder-{site.name}-history", daemon=True).start()

    def close(self) -> None:
        """Ends the threads. They close their connections after their current requests."""
        self._closed.set()


class _History(ExitStack):
    """The history topic of one site, which need not exist. It connects at the first request.

    It is read by name, because fetches by id wait for more bytes. A poll raises EventsLost once it is deleted.
    """

    def __init__(self, site: Site) -> None:
        super().__init__()
        self.site = site
        self.at = Partition(DomainTopics(domain=site.domain).history, 0)
        transports = SiteTransports(site, "kafka-python", ())
        transports.end_start()
        self.transport: Transport = transports.open(prompt={self.at.topic, site.membership_topic})
        self.callback(self.transport.close)

    def topic_id(self) -> str:
        """Returns "" if the topic does not exist."""
        return self.transport.topic_id(self.at.topic)

    def offsets(self) -> range:
        at = self.at
        return range(self.transport.beginning_offsets([at])[at], self.transport.end_offsets([at])[at])

    def offset_at(self, time_ms: int) -> int:
        """Returns the offset of the first record from this time on, or else an end offset before any such record."""
        end = self.offsets().stop
        return self.transport.offsets_at([self.at], max(0, time_ms)).get(self.at, end)

    def poll(self) -> list[Record]:
        """Waits for records, and adds those that have arrived too. One poll of the transport returns only 16 KiB."""
        records = self.transport.poll(_POLL_S)
        for _ in range(_MAX_POLLS if records else 0):
            if not (more := self.transport.poll(0)):
                break
            records += more
        return records

    def forwards(self, start: int | None) -> Iterator[Record]:
        return records_of(self.transport, self.at, start)

    def backwards(self, offsets: range) -> Iterator[Record]:
        for end in range(offsets.stop, offsets.start, -_WINDOW):
            yield from reversed(read_range(self.transport, self.at, max(offsets.start, end - _WINDOW), end))

    @cached_property
    def _producer(self) -> clients.Producer:
        site = self.site
        producer = clients.producer(site.bootstrap_servers, site.kafka, max_request_size=_MAX_RECORD_BYTES, linger_ms=0)
        self.callback(producer.close, 0)
        return producer

    def append(self, writes: Sequence[Write]) -> int:
        """Writes records in their order, and returns the offset after the last. After an error, close this object.

        Small records share requests. A broker may refuse a large one and accept the next, which would leave a gap.
        """
        pending = []
        with clients.kafka_errors(self.site.bootstrap_servers):
            for count, (key, value, headers) in enumerate(writes, 1):
                without_nulls = [(name, text or b"") for name, text in headers]  # the producer refuses them
                pending.append(self._producer.send(self.at.topic, value, key, without_nulls, partition=0))
                if count == len(writes) or len(value or b"") > _SMALL_BYTES or pending[-1].failed():
                    offsets = [sent.get(OUTAGE_S).offset for sent in pending]
                    pending.clear()
        return int(offsets[-1]) + 1


def seal_own_history(home: Site, membership: Membership) -> None:
    """Appends the record of the home's last seal to its history topic, unless that has it or needs none."""
    if not (absences := membership.absences(home.name)):
        return
    with _History(home) as history:
        if not history.topic_id():
            return
        oldest = next(history.forwards(None), None)
        if not may_need_own_seal(absences[-1], None if oldest is None else oldest.timestamp_ms):
            return

        start = history.offset_at(absences[-1].sealed_ms - _SKEW_MS)
        marks = (mark_of(record, None) for record in history.forwards(start))
        if not any(mark is not None and mark.seals >= len(absences) for mark in marks):
            history.append([seal_record(None, len(absences))])


class _Target:
    """Follows the home's topic, from the last record that an export has written there for a site."""

    def __init__(self, home: _History, site: str, *, is_sealed: bool) -> None:
        self._home = home
        self.progress = Progress(site)

        offsets = home.offsets()
        searched = offsets[-_SEALED_SEARCH:] if is_sealed else offsets
        for record in home.backwards(searched):
            if mark_of(record, site) is not None:
                self.progress.note(record)
                break
        else:
            self.progress.is_spoiled = searched != offsets
        home.transport.read(home.at, offsets.stop)

    def _poll(self, timeout_s: float) -> bool:
        records = self._home.transport.poll(timeout_s)
        for record in records:
            self.progress.note(record)
        return bool(records)

    def read_news(self) -> None:
        """Takes the records that have arrived, without waiting."""
        while self._poll(0):
            pass

    def append(self, writes: Sequence[Write]) -> None:
        """Writes records, and reads the topic through them."""
        end = self._home.append(writes)
        while self._home.transport.position(self._home.at) < end:
            self._poll(_POLL_S)


class _SiteMirror:
    """Keeps the home's topic up to date for one site. For the home itself, that takes only its seal records."""

    def __init__(self, site: Site, home: Site, membership: Membership, closed: threading.Event) -> None:
        self._site = site
        self._home = home
        self._membership = membership
        """The export's polling thread adds to it."""
        self._closed = closed
        self._warn_at = -math.inf

    def run(self) -> None:
        work = self._mark_own_seals if self._site is self._home else self._mirror
        while not self._closed.is_set():
            try:
                work()
            except Error as error:
                self._warn(error)
                self._closed.wait(_RETRY_S)

    def _warn(self, error: Error) -> None:
        if self._closed.is_set() or time.monotonic() < self._warn_at:
            return
        self._warn_at = time.monotonic() + _WARN_S

        source, target = (DomainTopics(domain=site.domain).history for site in (self._site, self._home))
        remedy = f"The export needs Describe and Read on {source}, and also Write on {target}"
        if isinstance(error, EventsLost):
            remedy = "It continues with the records that Kafka has"
        elif isinstance(error, BrokerUnavailable):
            remedy = "Check the brokers and the link"
        elif error.remedy:
            remedy = f"{error.remedy}. {remedy}"
        what = f"cannot mirror the services' history of site {self._site.name!r}, and keeps trying"
        LOG.warning("%s: %s. %s", what, error.what, remedy)

    def _absences(self) -> tuple[Absence, ...]:
        return self._membership.absences(self._site.name)

    def _mark_own_seals(self) -> None:
        marked = 0
        while not self._closed.is_set():
            if (seals := len(self._absences())) > marked:
                seal_own_history(self._home, self._membership)
                marked = seals
            self._closed.wait(_POLL_S)

    def _mirror(self) -> None:
        with _History(self._home) as home, _History(self._site) as source:
            while not self._closed.is_set():
                has_target = bool(home.topic_id())
                if has_target and (self._absences() or source.topic_id()):
                    is_sealed = self._membership.is_sealed(self._site.name)
                    self._follow(_Target(home, self._site.name, is_sealed=is_sealed), source)
                elif not has_target and self._has_records(source):
                    create_service_topics(self._home.domain, self._home.bootstrap_servers, self._home.kafka)
                else:
                    self._closed.wait(_RETRY_S)

    def _has_records(self, source: _History) -> bool:
        """Returns whether a home without a topic has something to copy."""
        if self._membership.is_sealed(self._site.name) or not source.topic_id():
            return False
        start = self._first_offset(source, len(self._absences()))
        return start is not None and any(map(is_local, source.forwards(start)))

    def _follow(self, target: _Target, source: _History) -> None:
        while not self._closed.is_set():
            absences = self._absences()
            step = target.progress.next_step(absences)
            if step == "seal":
                target.append([seal_record(self._site.name, len(absences))])
            elif step == "copy" and (topic_id := source.topic_id()):
                self._copy(target, source, topic_id, len(absences))
            else:
                self._closed.wait(_RETRY_S if step == "copy" else _POLL_S)
                target.read_news()

    def _first_offset(self, source: _History, seals: int) -> int | None:
        """Returns where the records start that count after so many seals, or None if the site lacks its rejoin.

        The site's own record of the rejoin has a time of the same cluster, which a slice time would not be.
        """
        if not seals:
            return source.offsets().start
        for record in records_of(source.transport, Partition(self._site.membership_topic, 0), None):
            _, entry = decode_entry(record.value)
            if isinstance(entry, Rejoin) and (entry.site, entry.number) == (self._site.name, seals):
                return source.offset_at(record.timestamp_ms)
        return None

    def _copy(self, target: _Target, source: _History, topic_id: str, seals: int) -> None:
        """Copies until there is a reason to look for the start again."""
        progress = target.progress
        if (start := progress.next_offset(topic_id) or self._first_offset(source, seals)) is None:
            self._closed.wait(_RETRY_S)
            return

        offsets = source.offsets()
        where = f"{source.at.topic} at site {self._site.name!r}"
        if start > offsets.stop:
            LOG.warning("%s has lost records that were mirrored, so it is mirrored again", where)
            progress.is_spoiled = True
            return
        if start < offsets.start:
            LOG.warning("Kafka may have deleted records of %s before they were mirrored", where)

        restarts = progress.restarts
        source.transport.read(source.at, max(start, offsets.start))
        while not self._closed.is_set():
            records = source.poll()
            target.read_news()
            absences = self._absences()
            if (len(absences), progress.restarts, progress.next_step(absences)) != (seals, restarts, "copy"):
                break
            if writes := progress.copies(records, topic_id, seals):
                target.append(writes)
        source.transport.stop(source.at)
