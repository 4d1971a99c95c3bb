"""Reads the uplink topic as any Kafka consumer would."""

from totalorder.edge.demo.history import Entry
from totalorder.edge.uplink.formats import LATE_HEADER, PLACE_HEADER
from totalorder.kafka.kafka_python import clients


class TopicReader:
    """Follows the committed records of a topic, which need not exist yet."""

    def __init__(self, servers: str, topic: str) -> None:
        self.servers, self._topic = servers, topic
        self._entries: list[Entry] = []
        self._consumer = clients.consumer(self.servers, auto_offset_reset="earliest", fetch_max_wait_ms=50)
        (self._partition,) = clients.assign(self._consumer, [(self._topic, 0)])

    def close(self) -> None:
        """Closes the connection."""
        self._consumer.close()

    def read(self) -> list[Entry]:
        """Returns all records up to the present end of the topic."""
        with clients.kafka_errors(self.servers):
            end = self._consumer.end_offsets([self._partition])[self._partition]
            while self._consumer.position(self._partition) < end:
                for record in self._consumer.poll(timeout_ms=100).get(self._partition, ()):
                    headers = dict(record.headers)
                    place = headers[PLACE_HEADER].decode()
                    self._entries.append(Entry(record.value.decode(), place, late=LATE_HEADER in headers))
        return self._entries
