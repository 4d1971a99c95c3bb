"""Where a Subscriber or Reader gets its Kafka clients: `Options.clients`.

`KafkaClients` connects to brokers, and `totalorder.testing` has the other implementation. No other code of this package
knows which one it uses. Each client is imported on first use, because importing the library must not import one.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from threading import Thread
from typing import TYPE_CHECKING, Any, Protocol

from totalorder.kafka.factory import Client, live_transport_of, transport_of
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


@dataclass(frozen=True, kw_only=True, repr=False)  # a repr would show secrets
class KafkaClients:
    """The Clients of real brokers. The fields are those of Options, whose transports replace new ones."""

    domain: str
    bootstrap_servers: str
    client: Client
    kafka: Mapping[str, Any] | None
    start_timeout_s: float
    outage_timeout_s: float
    max_buffered: int
    given_transport: Transport | None
    given_live_transport: Transport | None

    @property
    def has_brokers(self) -> bool:
        """See Clients."""
        return self.given_transport is None

    def transport(self) -> Transport:
        """See Clients."""
        from totalorder.kafka.kafka_python.clients import CONNECT_TIMEOUT_S

        own = DomainTopics(domain=self.domain).own()
        timeout_s = min(CONNECT_TIMEOUT_S, self.start_timeout_s)
        return self.given_transport or transport_of(self.client)(
            self.bootstrap_servers, self.kafka, prompt=own, connect_timeout_s=timeout_s, **self._limits()
        )

    def live_transport(self) -> Transport:
        """See Clients."""
        connect = live_transport_of(self.client)
        return self.given_live_transport or connect(self.bootstrap_servers, self.kafka, **self._limits())

    def _limits(self) -> dict[str, Any]:
        return {"outage_timeout_s": self.outage_timeout_s, "max_poll_records": self.max_buffered}

    def domain_ends(self) -> "DomainEnds":
        """See Clients."""
        from totalorder.kafka.log.ends import DomainEnds

        return DomainEnds(self.domain, self.bootstrap_servers, self.kafka or {})

    def log_reader(self, timeout_s: float) -> "LogReader":
        """See Clients."""
        from totalorder.kafka.log.reader import LogReader

        return LogReader(self.bootstrap_servers, self.kafka or {}, timeout_s)

    def log_writer(self, partition: Partition) -> "LogWriter":
        """See Clients."""
        from totalorder.kafka.log.writer import LogWriter

        return LogWriter(self.bootstrap_servers, self.kafka or {}, partition.topic, partition.number)

    def note_open(self, subscriber: Any) -> None:
        """Brokers do not need to know."""

    def retry_wait_s(self, planned_s: float) -> float:
        """See Clients."""
        return planned_s

    def abandon(self, threads: Sequence[Thread]) -> None:
        """The threads end by themselves, or with the process."""
