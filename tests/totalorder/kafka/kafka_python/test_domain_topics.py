"""A subscriber looks up a domain's topics in whichever log it may read, and works without permission for either."""

import pytest
from harness.logs import by_us
from harness.secure_broker import ACLS, LOGIN, USER, SecureBroker
from harness.thread_sequencer import ThreadSequencer
from kafka.admin import ACL, ACLOperation, ACLPermissionType, ResourcePattern, ResourceType
from waiting import wait_until

import totalorder as to
from totalorder.kafka.builtin.transport import BuiltinTransport
from totalorder.kafka.factory import CLIENTS
from totalorder.kafka.kafka_python import clients as kafka_clients
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList, TopicList
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.cuts import Cut, CutEncoder
from totalorder.sequencer.wire.stamps import Source

pytestmark = pytest.mark.broker
BOUND_S = 120


def test_without_a_slice_log_the_newest_key_cut_lists_the_topics(broker, kafka_admin, unique_name) -> None:
    domain, transport = unique_name("listed"), BuiltinTransport(broker.bootstrap_servers)
    listed = DomainTopicList(domain, broker.bootstrap_servers, {}, BOUND_S)
    assert listed.look_up(transport) is None
    kafka_admin.create_topics({f"{domain}.cuts": {"num_partitions": 1}})
    kafka_admin.wait_for_topics([f"{domain}.cuts"])
    encoder = CutEncoder()
    for number, names in enumerate(["ab", "ac", "ac"], 1):
        sources, where = [Source(name, name, 0) for name in names], {"domain": domain, "incarnation": 1, "cut": number}
        cut = Cut.of(**where, sources=sources, begins=[number, 0], ends=[number + 1, 0], looks=[], topic_order=())
        record = encoder.encode(cut)
        transport.send(Partition(f"{domain}.cuts", 0), None, record.value, headers=record.headers)
    wait_until(lambda: listed.look_up(transport) is not None, "the lookup succeeds", bound_s=BOUND_S)
    assert listed.look_up(transport) == TopicList(frozenset("ac"))
    transport.close()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_subscriber_that_may_not_read_the_slice_log_keeps_working(caplog) -> None:
    with SecureBroker(settings=ACLS) as broker, kafka_clients.admin(broker.bootstrap_servers) as admin:

        def allow(operation, *topics):
            patterns = [ResourcePattern(ResourceType.TOPIC, topic) for topic in topics]
            acls = [ACL(f"User:{USER}", "*", operation, ACLPermissionType.ALLOW, pattern) for pattern in patterns]
            assert not admin.create_acls(acls)["failed"]

        def warnings_of(client):
            caplog.clear()
            settings = {"domain": "d", "bootstrap_servers": broker.login, "kafka": LOGIN, "client": client}
            with to.Subscriber(["read", "empty", "full"], id="s", start_timeout_s=BOUND_S, **settings) as subscriber:
                producer.send("read", b"v").get(BOUND_S)
                subscriber.ack(subscriber.poll(BOUND_S))
            with to.Reader(["read"], **settings) as reader:
                assert reader.poll(BOUND_S).value == b"v"
            return sorted(line.split('"')[1] for line in by_us(caplog) if 'topic "' in line)

        admin.create_topics({name: {"num_partitions": 1} for name in ("read", "empty", "full")})
        admin.wait_for_topics(["read", "empty", "full"])
        allow(ACLOperation.READ, "read", "empty", "full", "d.stamps", "d.grants", "d.positions")
        allow(ACLOperation.WRITE, "d.control", "d.positions", "d.receipts")
        with (
            ThreadSequencer(broker.bootstrap_servers, "d", ["read"]),
            kafka_clients.producer(broker.bootstrap_servers) as producer,
        ):
            producer.send("full", b"v").get(BOUND_S)
            assert [warnings_of(client) for client in CLIENTS] == [["full"], ["full"]]
            allow(ACLOperation.DESCRIBE, "d.slices")
            assert [warnings_of(client) for client in CLIENTS] == [["full"], ["full"]]
            allow(ACLOperation.READ, "d.slices")
            wait_until(lambda: warnings_of("confluent") == ["empty", "full"], "both are named", bound_s=BOUND_S)
