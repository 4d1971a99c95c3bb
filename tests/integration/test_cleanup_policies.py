"""How the subscriber's clients read a topic's cleanup policy, including when ACLs hide it."""

from collections.abc import Callable, Iterator

import pytest
from harness.secure_broker import ACLS, LOGIN, USER, SecureBroker
from kafka.admin import ACL, ACLOperation, ACLPermissionType, ResourcePattern, ResourceType

from totalorder.kafka.base_transport import KafkaTransport
from totalorder.kafka.kafka_python import clients as kafka_clients

pytestmark = pytest.mark.broker
POLICIES = {"parked": "compact", "events": "delete", "both": "compact,delete", "hidden": "compact"}


@pytest.fixture(scope="module")
def strict() -> Iterator[SecureBroker]:
    """A broker on which USER may write to all these topics, and see the settings of all but one."""
    with SecureBroker(settings=ACLS) as running, kafka_clients.admin(running.bootstrap_servers) as admin:
        admin.create_topics(
            {name: {"num_partitions": 1, "configs": {"cleanup.policy": policy}} for name, policy in POLICIES.items()}
        )
        admin.wait_for_topics(list(POLICIES))
        allowed = [(name, ACLOperation.WRITE) for name in POLICIES]
        allowed += [(name, ACLOperation.DESCRIBE_CONFIGS) for name in POLICIES if name != "hidden"]
        for name, operation in allowed:
            topic = ResourcePattern(ResourceType.TOPIC, name)
            made = admin.create_acls([ACL(f"User:{USER}", "*", operation, ACLPermissionType.ALLOW, topic)])
            assert not made["failed"]
        yield running


@pytest.mark.long
def test_cleanup_policy_is_returned_unless_acls_hide_it(
    strict: SecureBroker, make_transport: Callable[..., KafkaTransport]
) -> None:
    transport = make_transport(strict.login, LOGIN)
    try:
        seen = {name: transport.cleanup(name) for name in POLICIES}
        assert seen == {
            "parked": {"compact"}, "events": {"delete"}, "both": {"compact", "delete"}, "hidden": None
        }  # fmt: skip
        assert transport.partitions("hidden") == 1
    finally:
        transport.close()
