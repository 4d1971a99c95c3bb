"""Finds the exact point in a domain's order at which a service's database is. It changes nothing."""

from collections.abc import Mapping
from contextlib import closing
from typing import Any, NamedTuple

from totalorder.errors import Error, SettingsError, StateError
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.reset.database import open_store
from totalorder.reset.facts import Finished, Subscription, read_finished, read_subscription
from totalorder.reset.logs import DomainLogs
from totalorder.sequencer.wire.control import Ended
from totalorder.sequencer.wire.names import FEDERATION_PREFIX, DomainTopics
from totalorder.subscriber import Position, parse_position
from totalorder.subscriber.live_position import confirmed_of
from totalorder.subscriber.options import Options
from totalorder.subscriber.positions.store import StoreConnections
from totalorder.subscriber.reading.topic_filter import TopicFilter

STORED = "stored:"
_ROWS = "SELECT domain, place FROM totalorder_positions WHERE subscriber = :id"
_DRAIN = (
    "Let the service finish them, and copy the database again. It does so with `stop(drain=True)`, and when it is "
    "stopped while idle. To make it idle, pause its producers, or stop the export that it reads"
)


class Service(NamedTuple):
    """A service with a position store.

    Attributes:
        position: Exactly the events through this point have taken effect in the database.
        choice: Its topics.
        is_stopped: Whether its last process has closed, or its subscription has ended.
        is_current: Whether the database has everything that the service has reported to Kafka.
    """

    position: Position
    choice: TopicFilter
    is_stopped: bool
    is_current: bool


class Stored(NamedTuple):
    """The start `stored:ID`, with the value of `--database`."""

    id: str
    database: str

    def __repr__(self) -> str:
        return f"{STORED}{self.id}"  # the database's URL may have a password

    def rows(self) -> dict[str, Position]:
        """Returns a stamped position of the id in each domain for which it has a row."""
        with open_store(self.database) as store:
            assert store is not None
            connections, remedy = StoreConnections(store), "Check that --database names the service's database"
            with connections.wrapping_errors("be read", remedy), connections.own(waits=True) as execute:
                found = execute(_ROWS, {"id": self.id})[1]
        of_domains = (row for row in found if not row[0].startswith(FEDERATION_PREFIX))
        return {domain: confirmed_of(parse_position(place)) for domain, place in of_domains}

    def missing(self, where: str) -> SettingsError:
        """Returns the error for a database without a suitable row."""
        return SettingsError(
            f"Stored position is missing: the database has no position of subscriber {self.id!r} in {where}",
            remedy="Check --database, and the service's id in `--start stored:ID`",
        )

    def service(self, domain: str, servers: str, kafka: Mapping[str, str], timeout_s: float) -> Service:
        """Reads the service's state from its database and its domain. Raises Error unless it is at one point."""
        transport = BuiltinTransport(servers, kafka, prompt=DomainTopics(domain=domain).own())
        with closing(transport), open_store(self.database) as store:
            where: dict[str, Any] = {"domain": domain, "bootstrap_servers": servers, "kafka": kafka}
            options = Options(
                topics=None, start="saved", id=self.id, positions=store, start_timeout_s=timeout_s, **where
            )
            logs = DomainLogs(transport, options)
            try:
                subscription = read_subscription(logs)
            except Error as error:  # its remedies are for a reset
                remedy = "Check the id. Its subscription must exist until every region's export has started"
                raise type(error)(f"Cannot start at {self!r}. {error.what}", remedy=remedy) from None
            finished = read_finished(logs, subscription, is_stamped=True)

        self._check_one_point(subscription, finished)
        saved = subscription.saved
        is_stopped = saved.closed or isinstance(subscription.last, Ended)
        return Service(logs.origin.at(finished.g), subscription.choice, is_stopped, finished.g >= saved.position.g)

    def _check_one_point(self, subscription: Subscription, finished: Finished) -> None:
        who, saved = f"subscriber {self.id!r}", subscription.saved
        if finished.doubt or finished.row is None:
            raise StateError(
                f"Stored position is not exact: for {who}, {finished.doubt or 'a new start was interrupted'}",
                remedy="Run the service until it has handled a new event, and copy the database again",
            )
        if finished.marks:
            raise StateError(
                f"Service is not drained: the database has {len(finished.marks):,} marks of events that {who} has "
                "handled ahead of its position. They would take effect twice",
                remedy=_DRAIN,
            )
        is_group_ahead = any(end > saved.position.sources.get(at, 0) for at, end in subscription.handled.items())
        if is_group_ahead or saved.skipped or len(subscription.sets) > 1:
            raise StateError(
                f"Service is not drained: {who} has not reached a change of its topics, a skipped event or the "
                "offsets of its consumer group",
                remedy=_DRAIN,
            )
