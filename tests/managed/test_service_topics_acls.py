"""The permissions that the two topics of services need, for a worker and for the job."""

from contextlib import closing

import pytest
from managed.broker import password_login

from totalorder.config import make_settings
from totalorder.errors import SettingsError
from totalorder.jobs.topics.own_topics import own_topics
from totalorder.jobs.topics.topic_admin import TopicAdmin
from totalorder.kafka.service_topics import create_service_topics

pytestmark = [pytest.mark.broker, pytest.mark.slow]
USER = "user8"


def test_each_missing_permission_is_named_and_none_stops_the_job(service, unique_name):
    domain, login = unique_name("acls"), password_login(USER)
    settings = make_settings(
        domain=domain, bootstrap_servers=service.bootstrap_servers, topics=["a"], checkpoint_dir="x"
    )
    both = [settings.own_topics.services, settings.own_topics.history]
    with closing(TopicAdmin(settings)) as admin:
        admin.create(own_topics(settings))

    with pytest.raises(SettingsError, match="--operation Describe"):
        create_service_topics(domain, service.login, login)
    service.allow(USER, ["Describe"], [*both, settings.own_topics.stamps])
    with pytest.raises(SettingsError, match=r"--operation Create.*kafka-topics\.sh --create"):
        create_service_topics(domain, service.login, login)
    service.allow(USER, ["Create"], both)
    create_service_topics(domain, service.login, login)

    with closing(TopicAdmin(settings.model_copy(update={"bootstrap_servers": service.login, "kafka": login}))) as job:
        assert not job.selected_ids()
        assert "lacks Read" in job.reserved[both[0]]
        service.allow(USER, ["Read", "DescribeConfigs"], both)
        assert list(job.selected_ids()) == both[:1]
