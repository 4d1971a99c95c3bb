"""Reads and writes an id's `messages` on its partition of the positions topic."""

from contextlib import closing
from typing import TYPE_CHECKING

from totalorder.errors import Error, SequencerUnavailable
from totalorder.kafka.factory import transport_of
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.names import DomainTopics, stamps_partition
from totalorder.subscriber.options import Options
from totalorder.subscriber.standby.messages import Message, decode_message, encode_message, key_of

if TYPE_CHECKING:
    from totalorder.kafka.log.writer import LogWriter

_TIMEOUT_S = 5.0


class Receiver:
    """Connects on first use, and may be used again after an error. Not thread-safe."""

    def __init__(self, options: Options, partition: Partition) -> None:
        from totalorder.kafka.topic_ids import NamedPartition  # importing the library must not import a client

        self._reader = options.clients.log_reader(_TIMEOUT_S)
        self._partition = NamedPartition(partition.topic, partition.number)
        self._key = key_of(options.id)
        self.offset: int | None = None
        """The next offset to read, or None for the end of the partition."""

    def receive(self) -> list[Message]:
        """Return the next messages. It waits up to a tenth of a second for a record."""
        if self.offset is None:
            self.offset = self._reader.ends([self._partition])[self._partition]
        try:
            records = self._reader.follow(self._partition, self.offset)
        except Error:
            self.offset = None  # the partition may have been truncated
            raise
        if records:
            self.offset = records[-1].offset + 1

        messages = (decode_message(record.value) for record in records if record.key == self._key)
        return [message for message in messages if message is not None]

    def close(self) -> None:
        """Close the connections."""
        self._reader.close()


class Sender:
    """Connects on first use, and may be used again after an error. Not thread-safe."""

    def __init__(self, options: Options, partition: Partition) -> None:
        self._options = options
        self._partition = partition
        self._writer: LogWriter | None = None

    def send(self, messages: list[Message]) -> int | None:
        """Write messages, and return the offset after them if the broker reports it."""
        if self._writer is None:
            self._writer = self._options.clients.log_writer(self._partition)

        try:
            for message in messages:
                self._writer.send(encode_message(message), key=key_of(self._options.id))
            self._writer.await_acknowledged(_TIMEOUT_S)
        except Error:
            self.close()  # otherwise messages would accumulate during an outage
            raise
        return self._writer.reached

    def close(self) -> None:
        """Close the connections."""
        if self._writer is not None:
            self._writer.close()
            self._writer = None


def connect(options: Options) -> tuple[Receiver, Sender]:
    """Find the partition of the options' id and domain, and return its clients."""
    topic = DomainTopics(domain=options.domain).positions
    connector = transport_of(options.client)
    with closing(connector(options.bootstrap_servers, options.kafka, outage_timeout_s=_TIMEOUT_S)) as transport:
        count = transport.partitions(topic)
    if not count:
        raise SequencerUnavailable(
            f"There is no topic {topic}", remedy="Check the domain's name, and that its sequencer uses these brokers"
        )

    partition = Partition(topic, stamps_partition(options.id, count))
    return Receiver(options, partition), Sender(options, partition)
