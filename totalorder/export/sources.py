"""An export's sources: how they are read, and a check that it does not read what it writes."""

from contextlib import closing
from typing import Any, NamedTuple

from totalorder.errors import SettingsError
from totalorder.export.settings import ExportSettings
from totalorder.export.topic import OrderedTopic
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.sites.core.position import FederationPosition
from totalorder.sites.federation import Federation
from totalorder.subscriber import parse_position
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.validation import check_name, checked_choice


def parse_any_position(text: str) -> Any:
    """Parses the position of a domain or of a federation."""
    return FederationPosition.parse(text) if "@" in text else parse_position(text)


class SourceDomain(NamedTuple):
    """A domain that an export reads, and its chosen topics."""

    domain: str
    servers: str
    kafka: dict[str, str]
    choice: TopicFilter


def domains_of(settings: ExportSettings, choice: TopicFilter | None = None) -> dict[str, SourceDomain]:
    """Returns the domains by their sites. A single domain has the site "". `choice` replaces the settings' topics."""
    choice = choice or checked_choice("An export", settings.topics or None, settings.pattern, settings.domain)
    if settings.federation is None:
        return {"": SourceDomain(settings.domain, settings.bootstrap_servers, settings.kafka, choice)}
    federation, found = Federation.load(settings.federation), {}
    if settings.home is not None:
        federation.site(settings.home)  # raises for an unknown name, before the export creates its topics
    for name, topics in federation.topics_by_site(settings.topics_in(federation)).items():
        site = federation.site(name)
        found[name] = SourceDomain(site.domain, site.bootstrap_servers, dict(site.kafka), TopicFilter(tuple(topics)))
    return found


def check_sources(settings: ExportSettings, topic: OrderedTopic, topics: TopicFilter | None = None) -> None:
    """Raises SettingsError if the export selects its own topics, or would write to an internal topic of its domain."""
    for site, (domain, servers, kafka, choice) in domains_of(settings, topics).items():
        check_name(settings.id, domain)
        if site in ("", settings.home):  # the other sites are far away, and OrderedTopic stops at their first copy
            _check_unread(topic, domain, servers, kafka)
        names = DomainTopics(domain=domain)
        own = {*names.own(), names.services, names.history}
        for name in (name for name in (topic.name, topic.topic) if name in own or choice.selects(name)):
            with closing(TopicInspector(servers, kafka)) as source:
                if source.cluster_id() != topic.inspector.cluster_id():
                    continue
            if name in own:
                raise SettingsError(f"Invalid target: {name} is a topic of the domain", remedy="Use another --to")
            raise SettingsError(
                f"Export would read its own output: its {'pattern matches' if choice.pattern else 'topics include'} "
                f"{name}",
                remedy="Use another --to, or select other topics",
            )


def _check_unread(topic: OrderedTopic, domain: str, servers: str, kafka: dict[str, str]) -> None:
    """A copy has the key and the headers of its source, so such a domain would give it the same topic again."""
    read = DomainTopicList(domain, servers, kafka).look_up(None)
    if read is None or read.topic_by in (None, "topic") or topic.name not in read.names:
        return
    with closing(TopicInspector(servers, kafka)) as source:
        if source.cluster_id() != topic.inspector.cluster_id():
            return
    raise SettingsError(
        f"Export would read its own output: domain {domain!r} reads {topic.name}, and has topic_by={read.topic_by}",
        remedy=f"Remove {topic.name} from its job's topics. Subscribers of {topic.name} need a second domain",
    )
