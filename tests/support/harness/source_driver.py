"""Sets up a source as the job does, but without Spark."""

from kafka import KafkaAdminClient

from totalorder.config import Settings
from totalorder.streaming.checkpoint.domain_record import DomainRecord, EventTopic
from totalorder.streaming.checkpoint.mailbox import SourceMailbox
from totalorder.streaming.source.coordinator import SourceCoordinator
from totalorder.streaming.source.settings import SourceSettings


class Driver:
    """Creates topics, a domain record and a directory, and sources that use them."""

    def __init__(self, settings: Settings, admin: KafkaAdminClient) -> None:
        self.settings, self.admin = settings, admin
        own = settings.own_topics
        admin.create_topics({name: {"num_partitions": 1} for name in (own.control, own.cuts, own.slices)})
        admin.wait_for_topics([own.control, own.cuts, own.slices])
        ids = self.ids([own.control, own.cuts, *settings.topics])
        topics = [EventTopic(name=name, topic_id=ids[name]) for name in settings.topics]
        self.record = DomainRecord.begin(settings, topics=topics, own_ids={own.control: ids[own.control]})
        self.handover = SourceMailbox.make()
        self.handover.give_record(self.record)
        self.cutters: list[SourceCoordinator] = []

    def ids(self, names: list[str]) -> dict[str, str]:
        return {topic["name"]: str(topic["topic_id"]) for topic in self.admin.describe_topics(names)}

    def cutter(self) -> SourceCoordinator:
        """Return a coordinator as a newly started source process would create it."""
        self.cutters.append(SourceCoordinator(SourceSettings.of(self.settings, str(self.handover.folder))))
        return self.cutters[-1]

    def close(self) -> None:
        for cutter in self.cutters:
            cutter.close()
        self.handover.remove()
