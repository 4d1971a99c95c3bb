"""An internal topic whose storage is measured."""

from contextlib import ExitStack, closing

from totalorder.bench.harness.lifecycle import Resource
from totalorder.bench.harness.topics import log_bytes
from totalorder.config import make_settings
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.streaming.driver.preflight import own_topics


class MeasuredLog(Resource):
    """The topic `<domain>.<kind>` of a dedicated domain, which is created with the job's own settings."""

    def __init__(self, servers: str, domain: str, kind: str) -> None:
        self._settings = make_settings(
            domain=domain, bootstrap_servers=servers, topics=("events",), checkpoint_dir="unused"
        )
        self._topic: str = getattr(self._settings.own_topics, kind)

    def _open(self, stack: ExitStack) -> None:
        with closing(TopicAdmin(self._settings)) as topics:
            topics.create(topic for topic in own_topics(self._settings) if topic.name == self._topic)
        self._admin = stack.enter_context(kafka_clients.admin(self._settings.bootstrap_servers))

    def size(self) -> int:
        """Returns the size of the topic's log in bytes, including batch and record headers."""
        return log_bytes(self._admin, self._topic)
