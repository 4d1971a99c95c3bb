"""Where a Subscriber or Reader gets its Kafka clients: `Options.clients`.

`KafkaClients` connects to brokers, and `totalorder.testing` has the other implementation. No other code of this package
knows which one it uses. Each client is imported on first use, because importing the library must not import one.
"""

from collections.abc import Mapping, Sequence
from threading import Thread
from typing import TYPE_CHECKING, Any, Protocol

from totalorder.kafka.factory import live_transport_of, transport_of
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.names import DomainTopics

if TYPE_CHECKING:
    from totalorder.kafka.log.ends import DomainEnds
    from totalorder.kafka.log.reader import LogReader
    from totalorder.kafka.log.writer import LogWriter


class Clients(Protocol):
    """The clients of one Subscriber or Reader, and the few other things that differ in memory.

    The caller closes each client that it gets.
    """

    @property
    def has_brokers(self) -> bool:
        """Whether other Kafka clients than these can connect to `bootstrap_servers`."""

    def transport(self) -> Transport:
        """Return a client for the stamped session."""

    def live_transport(self) -> Transport:
        """Return the second client that live delivery needs."""

    def domain_ends(self) -> "DomainEnds":
        """Return a client for the end offsets that `sync` waits for."""

    def log_reader(self, timeout_s: float) -> "LogReader":
        """Return a reader of the domain's own topics."""

    def log_writer(self, partition: Partition) -> "LogWriter":
        """Return a writer to a partition of the domain's own topics."""

    def note_open(self, subscriber: Any) -> None:
        """Note that the Subscriber has started."""

    def retry_wait_s(self, planned_s: float) -> float:
        """Return how long to wait before a handler's next attempt."""

    def abandon(self, threads: Sequence[Thread]) -> None:
        """Give up the threads of a `run` that ends while handlers are still running."""


class KafkaClients:
    """The Clients of real brokers, for an Options. Its transports, if it has any, replace new ones."""

    def __init__(self, options: Any) -> None:
        self._options = options
        self._brokers: tuple[str, Mapping[str, Any]] = options.bootstrap_servers, options.kafka or {}

    @property
    def has_brokers(self) -> bool:
        """See Clients."""
        return self._options.transport is None

    def transport(self) -> Transport:
        """See Clients."""
        from totalorder.kafka.kafka_python.clients import CONNECT_TIMEOUT_S

        options = self._options
        own = DomainTopics(domain=options.domain).own()
        timeout_s = min(CONNECT_TIMEOUT_S, options.start_timeout_s)
        return options.transport or transport_of(options.client)(
            options.bootstrap_servers, options.kafka, prompt=own, connect_timeout_s=timeout_s, **self._limits()
        )

    def live_transport(self) -> Transport:
        """See Clients."""
        options = self._options
        connect = live_transport_of(options.client)
        return options.live_transport or connect(options.bootstrap_servers, options.kafka, **self._limits())

    def _limits(self) -> dict[str, Any]:
        return {"outage_timeout_s": self._options.outage_timeout_s, "max_poll_records": self._options.max_buffered}

    def domain_ends(self) -> "DomainEnds":
        """See Clients."""
        from totalorder.kafka.log.ends import DomainEnds

        return DomainEnds(self._options.domain, *self._brokers)

    def log_reader(self, timeout_s: float) -> "LogReader":
        """See Clients."""
        from totalorder.kafka.log.reader import LogReader

        return LogReader(*self._brokers, timeout_s)

    def log_writer(self, partition: Partition) -> "LogWriter":
        """See Clients."""
        from totalorder.kafka.log.writer import LogWriter

        return LogWriter(*self._brokers, partition.topic, partition.number)

    def note_open(self, subscriber: Any) -> None:
        """Brokers do not need to know."""

    def retry_wait_s(self, planned_s: float) -> float:
        """See Clients."""
        return planned_s

    def abandon(self, threads: Sequence[Thread]) -> None:
        """The threads end by themselves, or with the process."""
