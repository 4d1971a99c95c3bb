"""`PeerResponses`: reports to a region's services how much of the ordered topic another region has (docs/adr/0096)."""

import threading
from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

from totalorder.errors import Error, StateError
from totalorder.export.peers import NoExport, Peer
from totalorder.export.settings import ExportSettings
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.producing.state import MAX_STATE_BYTES
from totalorder.kafka.transport import Partition, Transport
from totalorder.sequencer.wire.safe_json import parse_json, text
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.core.replicated import ReplicatedEnd
from totalorder.sites.session.transports import SiteTransports
from totalorder.sites.subscribing import FederationSubscriptionSource
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.channel import connect
from totalorder.subscriber.standby.election import Candidate
from totalorder.subscriber.standby.exported import REPLICATED_DIGEST
from totalorder.subscriber.standby.messages import Committed
from totalorder.subscriber.standby.responder import Responder
from totalorder.subscriber.sync.tracker import Reason

_POLL_S = 0.2
_RETRY_S = 1.0
_TAIL = 64
"""The number of offsets among which a new connection looks for the last committed position."""


class _Commit(NamedTuple):
    topic_id: str
    position: FederationPosition


class _PeerFollower:
    """Reads the positions that a peer's export commits, in a thread that ends with `closed`."""

    def __init__(self, peer: Peer, federation: str, closed: threading.Event, wake: Callable[[], object]) -> None:
        self.peer = peer
        self._federation = federation
        self._closed = closed
        self._wake = wake
        self._topic = f"{peer.topic}.position"

        self.commit: _Commit | None = None
        self.problem = ""
        """Why the peer cannot be read. The thread writes both fields."""
        threading.Thread(target=self._run, name=f"totalorder-{peer.site.name}-peer", daemon=True).start()

    def _run(self) -> None:
        while not self._closed.is_set():
            try:
                transports = SiteTransports(self.peer.site, "kafka-python", [self._topic])
                with closing(transports.open(prompt={self._topic})) as transport:
                    self._seek(transport)
                    transports.end_start()
                    self._follow(transport)
            except Error as error:
                self.problem = error.what
            self.commit = None  # the region may be being rebuilt
            self._closed.wait(_RETRY_S)

    def _seek(self, transport: Transport) -> None:
        if not transport.partitions(self._topic):
            raise NoExport(f"There is no topic {self._topic}")
        at = Partition(self._topic, 0, transport.topic_id(self._topic))
        first = transport.beginning_offsets([at])[at]
        end = transport.end_offsets([at])[at]
        transport.read(at, max(first, end - _TAIL))

    def _follow(self, transport: Transport) -> None:
        while not self._closed.is_set() and not transport.vanished():
            if records := transport.poll(_POLL_S):
                self.commit = self._parse(records[-1].value)
                self.problem = ""
                self._wake()

    def _parse(self, value: bytes | None) -> _Commit:
        try:
            saved = parse_json(value or b"", MAX_STATE_BYTES)
            commit = _Commit(text(saved["export"]["topic_id"]), FederationPosition.parse(saved["position"]))
        except ValueError, KeyError, TypeError, Error:
            raise StateError(f"No export of a federation wrote the last record of {self._topic}") from None
        commit.position.check_federation(self._federation)
        return commit


class PeerResponses:
    """Responds from other threads until `close`. It reads the peers from the first request on.

    `channel` has the export's id, and the domain of its home.
    """

    def __init__(
        self, settings: ExportSettings, topic: OrderedTopic, source: FederationSubscriptionSource, channel: Options
    ) -> None:
        assert settings.home is not None, "an export responds only at its home"
        directory = source.subscription.stream.directory
        federation = directory.federation
        self._topic = topic
        self._federation = federation.name
        self._membership = directory.membership

        peers = [Peer.parse(name, federation, settings) for name in (*federation.ranks, *settings.peers)]
        self._peers = {peer.site.name: peer for peer in peers if peer.site.name != settings.home}
        self._closed = threading.Event()

        self._followers: list[_PeerFollower] = []
        self._replicated = ReplicatedEnd(settings.home, self._membership)
        """Only the responder's writing thread uses these two."""

        me = Candidate(nonce=source.options.nonce, digest=REPLICATED_DIGEST, description="")
        self._responder = Responder(*connect(channel), me, self._open_call, self._committed)

    def close(self) -> None:
        """End the threads. They close their connections after their current requests."""
        self._closed.set()
        self._responder.close()

    def _open_call(self, wake: Callable[[], object]) -> "_Call":
        if not self._followers:
            self._followers = [
                _PeerFollower(peer, self._federation, self._closed, wake) for peer in self._peers.values()
            ]

        # The request does not name an offset, so any progress may be what the service waits for.
        wanted = min(self._replicated.end + 1, self._topic.committed_end)
        return _Call(lambda: self._advance() >= wanted, self._reason)

    def _committed(self) -> Committed:
        return Committed(topic=self._topic.name, topic_id=self._topic.state.topic_id, end=self._replicated.end)

    def _advance(self) -> int:
        """Return the replicated end."""
        end = self._topic.committed_end  # first, because a commit sets it after the position
        if (position := (self._topic.saved or {}).get("position")) is not None:
            self._replicated.note_commit(end, FederationPosition.parse(position))

        commits = [follower.commit for follower in self._regions()]
        self._replicated.advance([None if commit is None else commit.position for commit in commits])
        return self._replicated.end

    def _regions(self) -> list[_PeerFollower]:
        """Return the unsealed peers. A site at which the export finds its own topic belongs to this region."""
        found = []
        for follower in self._followers:
            commit = follower.commit
            is_own = commit is not None and commit.topic_id == self._topic.state.topic_id
            if not is_own and not self._membership.is_sealed(follower.peer.site.name):
                found.append(follower)
        return found

    def _reason(self) -> Reason:
        names = [f"{one.peer} ({one.problem})" if one.problem else str(one.peer) for one in self._regions()]
        return Reason(
            f"another region to export it to {' or '.join(names) or 'its ordered topic'}",
            "Check that the export there is running, and that this one may read its position topic. If that region's "
            "topic has another name, give this export `--peer SITE/TOPIC`. If the region will stay down, seal its site",
        )


class _Call(NamedTuple):
    """See the responder's Call."""

    is_done: Callable[[], bool]
    reason: Callable[[], Reason]

    def close(self) -> None:
        """It holds nothing."""
