"""Waits until this process is the active one of its id, and then keeps that role."""

import threading
import time
from collections.abc import Callable
from contextlib import suppress

from totalorder.errors import BrokerUnavailable, Error, SequencerUnavailable, SettingsError, SubscriptionEnded
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.subscriber.cancellation import is_cancelled
from totalorder.subscriber.monitoring.reporter import LOG
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.channel import Receiver, Sender
from totalorder.subscriber.standby.election import (
    HEARTBEAT_S,
    Candidate,
    Election,
    Kind,
    Notice,
    decode_notice,
    encode_notice,
    key_of,
)
from totalorder.subscriber.standby.forwarder import check_forwarding, is_database, start_forwarding
from totalorder.subscriber.standby.responder import OpenCall, Responder
from totalorder.subscriber.standby.same_database import read_row

_POLL_S = 0.2
_FEW_RECORDS = 100
_SEND_S = 2.0
_DEAF_S = 2.0
"""After a longer gap between two polls, this process was suspended or Kafka was unreachable."""


class OtherTopics(SettingsError):
    """The active process has other topics than this one."""


class Turn:
    """One process's part in the election of an id.

    Args:
        transport: A client that only this object uses, and closes.
        me: This process.
        options: The Subscriber's options.
        is_working: Returns False once the subscriber has failed, which ends the turn. Another thread calls it.
    """

    def __init__(self, transport: Transport, me: Candidate, options: Options, is_working: Callable[[], bool]) -> None:
        self._transport = transport
        self._me = me
        self._is_working = is_working
        self._who = f"subscriber {options.id!r} of domain {options.domain!r}"
        self._key = key_of(options.id)
        self._id = options.id
        self._topic = DomainTopics(domain=options.domain).positions
        self._options = options
        self._election = Election(me)
        self._responder: Responder | None = None
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._keep, name=f"totalorder-standby-{options.id}", daemon=True)

    def wait(self, start_timeout_s: float) -> None:
        """Returns when this process is the active one. Call `end` later, unless this raises an error.

        Raises:
            SettingsError: The active process has other topics, or another database.
            SequencerUnavailable: The domain was not created within `start_timeout_s`.
            BrokerUnavailable: Kafka was unreachable for too long.
        """
        try:
            self._partition = self._find_partition(start_timeout_s)
            start_forwarding(self._options, self._partition, self._me.digest)
            self._transport.read(self._partition, self._transport.beginning_offsets([self._partition])[self._partition])
            self._contend()
            self._transport.stop(self._partition)
        except BaseException:
            self._transport.close()
            raise
        self._thread.start()

    def respond(self, open_call: OpenCall) -> None:
        """Serves the standbys' `sync` until the turn ends, if they can share this process's database."""
        options = self._options
        partition = self._partition
        if is_database(options.positions):
            clients = Receiver(options, partition), Sender(options, partition)
            self._responder = Responder(*clients, self._me, open_call, read_row=lambda: read_row(options).digest)

    def end(self) -> None:
        """Lets a standby take over at once. Call this after the last position is saved."""
        self._ending.set()
        if self._responder is not None:
            self._responder.close()
        self._thread.join(3 * _SEND_S)

    def _find_partition(self, timeout_s: float) -> Partition:
        deadline = time.monotonic() + timeout_s
        while not (count := self._transport.partitions(self._topic)):
            if time.monotonic() >= deadline:
                raise SequencerUnavailable(
                    f"No response from the sequencer within {timeout_s:g} s: there is no topic {self._topic}",
                    remedy="Check that `totalorder sequence` is running for this domain on this broker",
                )
            self._poll(is_news=False)
        return Partition(self._topic, stamps_partition(self._id, count))

    def _contend(self) -> None:
        election = self._election
        is_logged = False
        self._read_to(self._end_offset(), is_news=False)
        polled_at = time.monotonic()

        while not election.is_won:
            if is_due := election.claim(time.monotonic()) is not None:
                self._read_to(self._end_offset())  # A heartbeat may be among the records that are still unread.
            elif self._poll() < _FEW_RECORDS and election.active is not None:
                time.sleep(_POLL_S)  # Polling without a pause would keep the client and the broker busy.

            now = time.monotonic()
            if now - polled_at > _DEAF_S or self._transport.silent_s:
                election.restart_timer(now)
            polled_at = now
            if is_due and (claim := election.claim(now)) is not None:
                self._read_to(self._transport.send(self._partition, self._key, encode_notice(claim)) + 1)
            elif not is_logged and election.active is not None:
                is_logged = True
                LOG.info("%s is a standby: it waits until the active process stops", self._who)

        LOG.info("%s is the active process, in term %d", self._who, election.term)

    def _end_offset(self) -> int:
        return self._transport.end_offsets([self._partition])[self._partition]

    def _read_to(self, end: int, *, is_news: bool = True) -> None:
        while self._transport.position(self._partition) < end:
            self._poll(is_news=is_news)

    def _poll(self, *, is_news: bool = True) -> int:
        """Reads on, and returns the number of records. Only a new one shows a living process with other topics."""
        if is_cancelled():
            raise SubscriptionEnded(f"Standby was stopped: {self._who} did not become active")
        check_forwarding()
        records = self._transport.poll(_POLL_S)
        for record in records:
            notice = decode_notice(record.value) if record.key == self._key else None
            if notice is None or not self._election.note(notice, time.monotonic()):
                continue
            if is_news and notice.kind != "release" and notice.candidate.digest != self._me.digest:
                raise OtherTopics(
                    f"Standby has other topics than the active process of {self._who}: {self._me.description!r} "
                    f"instead of {notice.candidate.description!r}",
                    remedy="Give all replicas the same topics. To change them, stop all replicas first",
                )
        return len(records)

    def _keep(self) -> None:
        """Writes heartbeats until the turn ends. Nobody heeds them after a takeover, because their term is old."""
        try:
            while not self._ending.wait(HEARTBEAT_S) and self._is_working():
                self._write("heartbeat")
            self._write("release")
        except Error as error:
            LOG.warning("%s cannot write heartbeats, so a standby will take over: %s", self._who, error)
        finally:
            self._transport.close()

    def _write(self, kind: Kind) -> None:
        notice = Notice(kind=kind, term=self._election.term, candidate=self._me)
        with suppress(BrokerUnavailable):  # The subscriber's own client enforces the outage timeout.
            self._transport.send(self._partition, self._key, encode_notice(notice), timeout_s=_SEND_S)
