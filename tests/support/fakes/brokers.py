"""Fake in-process brokers that speak the Kafka protocol, so that a test controls each broker's responses.

Real brokers cannot be made to lag or disagree on demand. Other tests check the same behaviour on a real cluster.
"""

import contextlib
import socket
import struct
import threading
from collections.abc import Callable, Mapping
from typing import Any
from uuid import UUID

from kafka.protocol.admin import CreateTopicsResponse
from kafka.protocol.consumer import (
    FetchRequest,
    FetchResponse,
    ListOffsetsRequest,
    ListOffsetsResponse,
    OffsetForLeaderEpochRequest,
    OffsetForLeaderEpochResponse,
)
from kafka.protocol.metadata import ApiVersionsResponse, MetadataRequest, MetadataResponse
from kafka.protocol.producer import InitProducerIdResponse, ProduceRequest, ProduceResponse
from kafka.protocol.sasl import SaslAuthenticateResponse, SaslHandshakeResponse
from kafka.record import MemoryRecordsBuilder

HOST = "127.0.0.1"
LIST_OFFSETS, METADATA, API_VERSIONS, CREATE_TOPICS, INIT_PRODUCER_ID, EPOCH_END = 2, 3, 18, 19, 22, 23
PRODUCE, FETCH, SASL_HANDSHAKE, SASL_AUTHENTICATE = 0, 1, 17, 36
DUPLICATE_SEQUENCE, LOGIN_FAILED, UNKNOWN_TOPIC_ID = 46, 58, 100
NOT_LEADER, UNKNOWN_TOPIC, FENCED_EPOCH, UNKNOWN_EPOCH = 6, 3, 74, 75
EARLIEST = -2
"""The timestamp that requests the log start offset, which is always 0 here."""
_Topic = MetadataResponse.MetadataResponseTopic
_Told = ListOffsetsResponse.ListOffsetsTopicResponse
_Ended = OffsetForLeaderEpochResponse.OffsetForLeaderTopicResult
_Written = ProduceResponse.TopicProduceResponse
_Fetched = FetchResponse.FetchableTopicResponse
_DEBUGGING = -2
_COUNT_AT = 57
"""The position of the record count in a record batch."""


class FakeBrokers:
    """A fake cluster. `leaders`, `ends` and `epochs` hold each partition's leader, end offset and leader epoch.

    A broker with ids in `stale` returns those ids, and a broker in `frozen` does not respond. `mangle` can change a
    response: it receives the broker number, the API key and the response bytes, and returns the bytes to send, or None
    to close the connection.

    A broker in `unlisted` is missing from the metadata. Broker 0 is the controller unless it is unlisted.

    After `store_records`, the brokers also serve writes and fetches. They accept any PLAIN login, except while
    `refusals` holds reasons for refusing one.
    """

    def __init__(self, count: int) -> None:
        self.ids: dict[str, UUID] = {}
        self.stale: dict[int, dict[str, UUID]] = {}
        self.leaders: dict[tuple[str, int], int] = {}
        self.ends: dict[tuple[str, int], int] = {}
        self.epochs: dict[tuple[str, int], int] = {}
        self.errors: dict[tuple[str, int], int] = {}
        self.versions = {API_VERSIONS: (0, 4), LIST_OFFSETS: (1, 11), METADATA: (0, 13), EPOCH_END: (2, 4)}
        self.versions[CREATE_TOPICS] = (2, 7)
        self.versions[INIT_PRODUCER_ID] = (0, 4)  # librdkafka's producer fails without it.
        self.versions |= {SASL_HANDSHAKE: (0, 1), SASL_AUTHENTICATE: (0, 1)}
        self._is_redpanda = False
        self.refusals: list[str] = []
        self.login_lifetime_ms = 0
        self.hidden_offsets = 0
        """How many of the next writes are stored, but acknowledged as duplicates and without an offset."""
        self.delays_s: dict[int, float] = {}
        """How long the brokers take to respond, by API key."""
        self._batches: dict[tuple[str, int], list[tuple[int, bytes]]] = {}
        self.unlisted: set[int] = set()
        self.client_ids: set[tuple[int, str]] = set()
        """The API key and client id of each request."""
        self._starts: dict[tuple[str, int], dict[int, int]] = {}
        self._views: dict[int, tuple[dict, dict, dict]] = {}
        self._killed: set[int] = set()
        self.frozen: set[int] = set()
        self._held: set[int] = set()
        self.throttle_ms = 0
        self.fetches: list[Any] = []
        self.limit: Callable[[Any, list[Any]], None] = lambda _request, _topics: None
        """Can shorten the records of a Fetch response, which otherwise has all of them."""
        self.followers: dict[tuple[str, int], int] = {}
        """The broker to which a partition's leader sends readers. Offsets after `follower_end` are out of its range."""
        self.follower_end = 0
        self.replica_ends: dict[tuple[int, str, int], int] = {}
        """The log end of a follower, by broker, topic and partition. Only a request with the debugging id gets it."""
        self.asked: list[tuple[int, int]] = []
        self.mangle: Callable[[int, int, bytes], bytes | None] = lambda _number, _key, answer: answer
        self._thawed = threading.Condition()
        self._closed = False
        self._listeners = [socket.create_server((HOST, 0)) for _ in range(count)]
        self.bootstrap_servers = ",".join(f"{HOST}:{listener.getsockname()[1]}" for listener in self._listeners)
        self._connections: list[socket.socket] = []
        for number, listener in enumerate(self._listeners):
            threading.Thread(target=self._accept, args=(number, listener), daemon=True).start()

    def store_records(self) -> None:
        """Serve Produce and Fetch requests."""
        self.versions |= {PRODUCE: (3, 7), FETCH: (4, 11)}

    def imitate_redpanda(self) -> None:
        """Report a cluster id as Redpanda does. A broker then calls a partition unknown unless it has a replica."""
        self._is_redpanda = True

    def add(self, source: tuple[str, int], value: bytes) -> int:
        """Append a record, and return its offset."""
        builder = MemoryRecordsBuilder(magic=2, compression_type=0, batch_size=1 << 20)
        builder.append(timestamp=1, key=None, value=value)
        builder.close()
        with self._thawed:
            return self._store(source, bytes(builder.buffer()))

    def elect(self, source: tuple[str, int], leader: int, *, keeps: int | None = None, end: int | None = None) -> None:
        """Start a new epoch. The leader has the first `keeps` records, by default all, and appends up to `end`."""
        with self._thawed:
            start, epoch = self.ends.get(source, 0) if keeps is None else keeps, self.epochs.get(source, 0) + 1
            earlier = self._starts.get(source, {0: 0})
            self._starts[source] = {old: at for old, at in earlier.items() if at <= start} | {epoch: start}
            self.leaders[source], self.epochs[source], self.ends[source] = leader, epoch, end or start

    def isolate(self, number: int) -> None:
        """Cut a broker off from the controller. It keeps responding, with what it knows now."""
        self._views[number] = (dict(self.leaders), dict(self.epochs), dict(self.ends))

    def kill(self, number: int) -> None:
        """Close the broker's connections, now and until `revive`."""
        self._killed.add(number)
        port = self._listeners[number].getsockname()[1]
        for connection in list(self._connections):
            with contextlib.suppress(OSError):
                if connection.getsockname()[1] == port:
                    connection.shutdown(socket.SHUT_RDWR)

    def revive(self, number: int) -> None:
        """Undo `kill`, and list the broker again."""
        self._killed.discard(number)
        self.unlisted.discard(number)

    def freeze(self, number: int) -> None:
        """Freeze a broker and wait until it holds back a request, so that no earlier response is still to be sent."""
        with self._thawed:
            self.frozen.add(number)
            assert self._thawed.wait_for(lambda: number in self._held, timeout=30)

    def thaw(self, number: int) -> None:
        """Let the broker respond to the requests that it held back."""
        with self._thawed:
            self.frozen.discard(number)
            self._thawed.notify_all()

    def close(self) -> None:
        """Stop all brokers."""
        with self._thawed:
            self._closed = True
            self.frozen.clear()
            self._thawed.notify_all()
        for sock in [*self._listeners, *self._connections]:
            sock.close()

    def _accept(self, number: int, listener: socket.socket) -> None:
        while not self._closed:
            try:
                connection = listener.accept()[0]
            except OSError:
                return
            self._connections.append(connection)
            threading.Thread(target=self._serve, args=(number, connection), daemon=True).start()

    def _serve(self, number: int, connection: socket.socket) -> None:
        with connection:
            try:
                while head := connection.recv(4, socket.MSG_WAITALL):
                    request = connection.recv(struct.unpack(">i", head)[0], socket.MSG_WAITALL)
                    with self._thawed:
                        self._hold(number)
                    answer = None if number in self._killed else self._answer(number, request)
                    if answer is None:
                        return
                    connection.sendall(answer)
            except OSError:
                return

    def _hold(self, number: int) -> None:
        """Wait while the broker is frozen. The caller holds the lock."""
        if number in self.frozen:
            self._held.add(number)
            self._thawed.notify_all()
            self._thawed.wait_for(lambda: number not in self.frozen)
            self._held.discard(number)

    def _answer(self, number: int, request: bytes) -> bytes | None:
        key, version, correlation = struct.unpack_from(">hhi", request)
        self.asked.append((number, key))
        self.client_ids.add((key, request[10 : 10 + struct.unpack_from(">h", request, 8)[0]].decode()))
        with self._thawed:
            if key == API_VERSIONS:
                answer = self._api_versions()
            elif key == METADATA:
                answer = self._metadata(number, MetadataRequest.decode(request, version=version, header=True))
            elif key == EPOCH_END:
                answer = self._epoch_ends(
                    number, OffsetForLeaderEpochRequest.decode(request, version=version, header=True)
                )
            elif key == PRODUCE:
                answer = self._produce(number, ProduceRequest.decode(request, version=version, header=True))
            elif key == FETCH:
                answer = self._fetch(number, FetchRequest.decode(request, version=version, header=True))
            elif key == SASL_HANDSHAKE:
                answer = SaslHandshakeResponse(error_code=0, mechanisms=["PLAIN"])
            elif key == SASL_AUTHENTICATE:
                answer = self._login()
            elif key == CREATE_TOPICS:  # It is only recorded in `asked`.
                answer = CreateTopicsResponse(throttle_time_ms=0, topics=[])
            elif key == INIT_PRODUCER_ID:
                answer = InitProducerIdResponse(throttle_time_ms=0, error_code=0, producer_id=1, producer_epoch=0)
            else:
                answer = self._offsets(number, ListOffsetsRequest.decode(request, version=version, header=True))
            if key in self.delays_s:
                self._thawed.wait_for(lambda: self._closed, self.delays_s[key])
        answer.API_VERSION = version
        answer.with_header(correlation_id=correlation)
        encoded = self.mangle(number, key, bytes(answer.encode(header=True)))
        return None if encoded is None else struct.pack(">i", len(encoded)) + encoded

    def _login(self) -> Any:
        reason = self.refusals.pop(0) if self.refusals else None
        return SaslAuthenticateResponse(
            error_code=LOGIN_FAILED if reason else 0,
            error_message=reason,
            auth_bytes=b"",
            session_lifetime_ms=self.login_lifetime_ms,
        )

    def _produce(self, number: int, request: Any) -> Any:
        topics = [
            _Written(
                name=topic.name,
                partition_responses=[self._append(number, topic.name, part) for part in topic.partition_data],
            )
            for topic in request.topic_data
        ]
        return ProduceResponse(responses=topics, throttle_time_ms=0)

    def _append(self, number: int, name: str, part: Any) -> Any:
        source, batch = (name, part.index), bytes(part.records)
        error, offset = self._error(number, source, -1), -1
        if not error:
            offset = self._store(source, batch)
            if self.hidden_offsets:
                self.hidden_offsets, error, offset = self.hidden_offsets - 1, DUPLICATE_SEQUENCE, -1
        return _Written.PartitionProduceResponse(
            index=part.index, error_code=error, base_offset=offset, log_append_time_ms=-1, log_start_offset=0
        )

    def _store(self, source: tuple[str, int], batch: bytes) -> int:
        offset, epoch = self.ends.get(source, 0), self.epochs.get(source, 0)
        self.ends[source] = end = offset + struct.unpack_from(">i", batch, _COUNT_AT)[0]
        placed = struct.pack(">q", offset) + batch[8:12] + struct.pack(">i", epoch) + batch[16:]
        self._batches.setdefault(source, []).append((end, placed))
        return offset

    def _fetch(self, number: int, request: Any) -> Any:
        def found() -> list[Any]:
            return [fetched(topic) for topic in request.topics]

        def fetched(topic: Any) -> Any:
            name = topic.topic or next((name for name, known in self.ids.items() if known == topic.topic_id), "")
            partitions = [self._read(number, name, at) for at in topic.partitions]
            return _Fetched(topic=name, topic_id=topic.topic_id, partitions=partitions)

        self.fetches.append(request)
        if not any(part.records for topic in found() for part in topic.partitions):
            self._thawed.wait(min(0.1, request.max_wait_ms / 1000))
            self._hold(number)
        self.limit(request, topics := found())
        return FetchResponse(throttle_time_ms=self.throttle_ms, error_code=0, session_id=0, responses=topics)

    def _read(self, number: int, name: str, asked: Any) -> Any:
        source = (name, asked.partition)
        error, end = self._error(number, source, asked.current_leader_epoch), self.ends.get(source, 0)
        follower = self.followers.get(source, -1)
        if not name or number == follower:
            error, follower = UNKNOWN_TOPIC_ID if not name else int(asked.fetch_offset > self.follower_end), -1
        batches = (
            []
            if error or follower >= 0
            else [batch for after, batch in self._batches.get(source, ()) if after > asked.fetch_offset]
        )
        return _Fetched.PartitionData(
            partition_index=asked.partition,
            error_code=error,
            high_watermark=end,
            last_stable_offset=end,
            log_start_offset=0,
            aborted_transactions=[],
            preferred_read_replica=follower,
            records=b"".join(batches),
        )

    def _api_versions(self) -> Any:
        keys = [
            ApiVersionsResponse.ApiVersion(api_key=key, min_version=low, max_version=high)
            for key, (low, high) in self.versions.items()
        ]
        return ApiVersionsResponse(error_code=0, api_keys=keys)

    def _metadata(self, number: int, request: Any) -> Any:
        ids = self.stale.get(number, self.ids)
        brokers = [
            MetadataResponse.MetadataResponseBroker(node_id=each, host=HOST, port=listener.getsockname()[1], rack=None)
            for each, listener in enumerate(self._listeners)
            if each not in self.unlisted
        ]
        names = list(ids) if request.topics is None else [topic.name for topic in request.topics]
        topics = [self._topic(number, name, ids) for name in names]
        cluster_id = "redpanda.c" if self._is_redpanda else "c"
        return MetadataResponse(
            throttle_time_ms=0, brokers=brokers, cluster_id=cluster_id, controller_id=brokers[0].node_id, topics=topics
        )

    def _topic(self, number: int, name: str, ids: Mapping[str, UUID]) -> Any:
        leaders, epochs, _ = self._view(number)
        if name not in ids:
            return _Topic(error_code=UNKNOWN_TOPIC, name=name, topic_id=UUID(int=0), is_internal=False, partitions=[])
        partitions = [
            _Topic.MetadataResponsePartition(
                error_code=0 if leader >= 0 else 5,
                partition_index=partition,
                leader_id=leader,
                leader_epoch=epochs.get((name, partition), 0),
                replica_nodes=[0],
                isr_nodes=[0],
                offline_replicas=[],
            )
            for (topic, partition), leader in sorted(leaders.items())
            if topic == name
        ]
        return _Topic(error_code=0, name=name, topic_id=ids[name], is_internal=False, partitions=partitions)

    def _offsets(self, number: int, request: Any) -> Any:
        told = self._told_by_replica if request.replica_id == _DEBUGGING else self._told
        topics = [
            _Told(name=topic.name, partitions=[told(number, topic.name, part) for part in topic.partitions])
            for topic in request.topics
        ]
        return ListOffsetsResponse(throttle_time_ms=self.throttle_ms, topics=topics)

    def _view(self, number: int) -> tuple[dict, dict, dict]:
        """Return the leaders, epochs and end offsets as this broker knows them."""
        return self._views.get(number, (self.leaders, self.epochs, self.ends))

    def _error(self, number: int, source: tuple[str, int], current_epoch: int) -> int:
        leaders, epochs, _ = self._view(number)
        has_replica = leaders.get(source) == number or (number, *source) in self.replica_ends
        if source not in leaders or (self._is_redpanda and not has_replica):
            return UNKNOWN_TOPIC
        if current_epoch not in (-1, epochs.get(source, 0)):
            return FENCED_EPOCH if current_epoch < epochs.get(source, 0) else UNKNOWN_EPOCH
        return NOT_LEADER if leaders[source] != number else self.errors.get(source, 0)

    def _told(self, number: int, name: str, asked: Any) -> Any:
        source, (_, epochs, ends) = (name, asked.partition_index), self._view(number)
        error = self._error(number, source, asked.current_leader_epoch)
        return _Told.ListOffsetsPartitionResponse(
            partition_index=asked.partition_index,
            error_code=error,
            timestamp=-1,
            offset=-1 if error else 0 if asked.timestamp == EARLIEST else ends.get(source, 0),
            leader_epoch=-1 if error else epochs.get(source, 0),
        )

    def _told_by_replica(self, number: int, name: str, asked: Any) -> Any:
        told = self._told(number, name, asked)
        if (end := self.replica_ends.get((number, name, asked.partition_index))) is not None:
            told.error_code, told.offset = 0, end
        return told

    def _epoch_ends(self, number: int, request: Any) -> Any:
        topics = [
            _Ended(topic=topic.topic, partitions=[self._ended(number, topic.topic, part) for part in topic.partitions])
            for topic in request.topics
        ]
        return OffsetForLeaderEpochResponse(throttle_time_ms=0, topics=topics)

    def _ended(self, number: int, name: str, asked: Any) -> Any:
        source = (name, asked.partition)
        error, starts = self._error(number, source, asked.current_leader_epoch), self._starts.get(source, {})
        later = [start for epoch, start in starts.items() if epoch > asked.leader_epoch]
        epoch = max((epoch for epoch in starts if epoch <= asked.leader_epoch), default=asked.leader_epoch)
        return _Ended.EpochEndOffset(
            error_code=error,
            partition=asked.partition,
            leader_epoch=-1 if error else epoch,
            end_offset=-1 if error else min(later, default=self.ends.get(source, 0)),
        )
