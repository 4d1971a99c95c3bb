"""The two topics of a domain's services: their creation, their admission, and who receives the ordered one."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from harness.thread_sequencer import ThreadSequencer
from structlog.testing import capture_logs
from waiting import BOUND_S, wait_until

import totalorder as to
from totalorder.config import make_settings
from totalorder.errors import SequencerUnavailable, SettingsError
from totalorder.jobs.topics.own_topics import own_topics
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.service_topics import create_service_topics

pytestmark = [pytest.mark.broker, pytest.mark.slow]
APPEND_TIME = {"message.timestamp.type": "LogAppendTime"}


@pytest.fixture
def new_domain(broker, unique_name):
    """Returns a function that creates a domain's own topics, and returns its settings."""

    def create(**given):
        domain = unique_name("shop")
        given = {"topic_pattern": f"{domain}.*", "checkpoint_dir": "unused", "stamps_partitions": 1} | given
        settings = make_settings(domain=domain, bootstrap_servers=broker.bootstrap_servers, **given)
        with closing(TopicAdmin(settings)) as admin:
            admin.create(own_topics(settings))
        return settings

    return create


def add_services(settings):
    create_service_topics(settings.domain, settings.bootstrap_servers, None)


def add_topic(admin, name, partitions=1, configs=None):
    admin.create_topics({name: {"num_partitions": partitions, "configs": configs or {}}})
    admin.wait_for_topics([name])


def selected(settings):
    """Returns the topics that the job would admit, and those that it reports as left out."""
    with closing(TopicAdmin(settings)) as admin, capture_logs() as logged:
        return set(admin.selected_ids()), {name for line in logged for name in line["topics"]}


def test_concurrent_calls_create_both_topics_with_the_retention_of_the_stamps(new_domain):
    settings = new_domain(topic_settings={"stamps_retention_ms": 123_000_000})
    with ThreadPoolExecutor(3) as pool:
        list(pool.map(add_services, [settings] * 3))
    add_services(settings)

    with closing(TopicAdmin(settings)) as admin:
        facts = admin.facts([settings.own_topics.services, settings.own_topics.history])
    wanted = {"retention.ms": "123000000", "cleanup.policy": "delete", **APPEND_TIME}
    assert [len(topic.latest) for topic in facts.values()] == [1, 1]
    assert all(wanted.items() <= topic.configs.items() for topic in facts.values())


def test_a_mistyped_domain_creates_nothing(broker, kafka_admin):
    with pytest.raises(SequencerUnavailable, match=r"no topic mistyped\.stamps"):
        create_service_topics("mistyped", broker.bootstrap_servers, {})
    assert not [name for name in kafka_admin.list_topics() if name.startswith("mistyped")]


def test_an_applications_topics_are_neither_used_nor_admitted(new_domain, kafka_admin):
    settings = new_domain()
    names = settings.own_topics
    for name, partitions, configs, message in [
        (names.services, 2, APPEND_TIME, "2 partitions.*--delete"),
        (names.services, 1, {}, "CreateTime.*--add-config message.timestamp.type=LogAppendTime"),
        (names.history, 1, {"cleanup.policy": "compact", **APPEND_TIME}, "--add-config cleanup.policy=delete"),
        (names.history, 1, {}, "CreateTime"),
    ]:
        add_topic(kafka_admin, name, partitions, configs)
        with pytest.raises(SettingsError, match=f"{name} has .*{message}"):
            add_services(settings)
        assert selected(settings) == (set(), {name})

        kafka_admin.delete_topics([name])
        wait_until(lambda: {names.services, names.history}.isdisjoint(kafka_admin.list_topics()), "it is deleted")


def test_the_job_selects_only_its_own_ordered_topic(new_domain, kafka_admin):
    other, plain = new_domain(), new_domain()
    add_services(other)
    add_topic(kafka_admin, plain.own_topics.history, partitions=2)
    pattern = rf"({other.domain}|{plain.domain})\.(services|history)"
    matching, naming, everything = (
        new_domain(topic_pattern=pattern),
        new_domain(topic_pattern=None, topics=["a"]),
        other,
    )
    assert selected(naming) == (set(), set())

    add_services(naming)
    assert selected(naming) == ({naming.own_topics.services}, set())
    assert selected(everything) == ({other.own_topics.services}, set())
    assert selected(matching) == ({plain.own_topics.history}, {other.own_topics.services, other.own_topics.history})


@pytest.fixture
def job(request, broker, new_topic, unique_name):
    given = getattr(request, "param", {})
    job = ThreadSequencer(broker.bootstrap_servers, unique_name("shop"), [new_topic("orders")], **given)
    job.publishes_cuts = True
    with job:
        yield job


def publish(job, *records):
    with clients.producer(job.servers) as producer:
        for topic, value in records:
            producer.send(topic, value, key=b"billing").get(BOUND_S)


@pytest.mark.parametrize("live", [False, True], ids=["stamped", "live"])
@pytest.mark.parametrize("job", [{}, {"topic_by": "key"}], ids=["topic", "key"], indirect=True)
def test_a_subscriber_names_the_topic_before_it_exists(job, live, caplog):
    services, (orders,) = job.names.services, job.event_topics
    other = orders if job.config.topic_by == "topic" else "billing"
    where = {"domain": job.domain, "bootstrap_servers": job.servers, "live": live}
    seen = []

    with to.Subscriber([services, other], id="s", **where) as subscriber, ThreadPoolExecutor() as pool:
        running = pool.submit(subscriber.run, lambda event: seen.append((event.topic, event.value)))
        try:
            subscriber.sync(BOUND_S)
            if live:
                job.stamping.clear()
            create_service_topics(job.domain, job.servers, None)
            publish(job, (services, b"tick"), (orders, b"order"))
            subscriber.sync(BOUND_S)
            assert sorted(seen) == sorted([(services, b"tick"), (other, b"order")])
        finally:
            job.stamping.set()
            subscriber.stop()
        running.result(BOUND_S)

    assert services not in caplog.text


@pytest.mark.parametrize("live", [False, True], ids=["stamped", "live"])
def test_a_pattern_skips_the_topic(job, live):
    services, (orders,) = job.names.services, job.event_topics
    where = {"domain": job.domain, "bootstrap_servers": job.servers, "live": live}
    pattern = rf"{job.domain}\..*|{orders}"
    publish(job, (orders, b"first"))

    with to.Subscriber(pattern=pattern, id="s", start="earliest", **where) as subscriber:
        assert subscriber.poll(BOUND_S).value == b"first"
        create_service_topics(job.domain, job.servers, None)
        publish(job, (services, b"tick"), (job.names.history, b"sums"))
        with to.Reader([services], until="end", **where) as reader:
            assert [event.value for event in reader] == [b"tick"]

        publish(job, (orders, b"second"))
        assert subscriber.poll(BOUND_S).value == b"second"

    with to.Reader(pattern=pattern, until="end", **where) as reader:
        assert [event.value for event in reader] == [b"first", b"second"]
