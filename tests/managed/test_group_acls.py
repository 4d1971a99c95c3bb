"""The printed ACL is enough to replace a consumer group, and an error names it."""

from contextlib import closing

import pytest
from managed.broker import password_login

from totalorder import Error
from totalorder.demo.sequencer import create_topics
from totalorder.jobs.topics.permissions import READ, Acl, GroupAcl
from totalorder.kafka.groups import Committed, GroupClient

pytestmark = pytest.mark.broker


def test_a_group_needs_the_printed_acl(service, unique_name):
    group = topic = unique_name("billing")
    create_topics(service.bootstrap_servers, {topic: 1})
    service.run(Acl((READ,), (topic,)).command("User:user9"))
    with closing(GroupClient(service.login, password_login("user9"), timeout_s=90)) as client:
        with pytest.raises(Error, match="Grant this user Read on the group"):
            client.has_members(group)

        service.run(GroupAcl((READ,), (group,)).command("User:user9"))
        assert not client.has_members(group)
        client.commit(group, commits := {(topic, 0): Committed(0, "")})
        assert (client.offsets(group), client.groups()) == (commits, [group])
