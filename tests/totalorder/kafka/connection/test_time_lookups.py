"""With tiered storage, a broker fails the lookups by time that do not fit into its thread pool's queue."""

from contextlib import closing

import pytest
from fakes.round_trips import SOURCE, TOPIC, cluster

from totalorder.errors import BrokerUnavailable, Error
from totalorder.kafka.connection.metadata import MetadataClient
from totalorder.kafka.kafka_python import admin, clients

UNKNOWN_SERVER_ERROR, REQUEST_TIMED_OUT = -1, 7
ASKED = [(TOPIC, number) for number in range(60)]


@pytest.fixture
def brokers():
    with cluster(2) as brokers:
        for at in ASKED:
            brokers.leaders[at], brokers.ends[at] = at[1] % 2, 100 + at[1]
        yield brokers


def limit_lookups(brokers, capacity, code=UNKNOWN_SERVER_ERROR):
    """Of a request for n partitions, only `capacity(n)` succeed. Returns the list to which those are added."""
    offsets, answered = brokers._offsets, []

    def limited(number, request):
        response = offsets(number, request)
        partitions = response.topics[0].partitions
        count = capacity(len(partitions))
        answered.extend(each.partition_index for each in partitions[:count])
        for each in partitions[count:]:
            each.error_code, each.offset = code, -1
        return response

    brokers._offsets = limited
    return answered


@pytest.mark.parametrize("code", [UNKNOWN_SERVER_ERROR, REQUEST_TIMED_OUT])
@pytest.mark.parametrize("capacity", [lambda _: 8, lambda size: size * (size <= 8)], ids=["some fail", "all fail"])
def test_only_the_failed_partitions_are_requested_again(brokers, capacity, code):
    answered = limit_lookups(brokers, capacity, code)
    with closing(MetadataClient(brokers.bootstrap_servers, {}, timeout_s=10)) as client:
        assert client.offsets_at(ASKED, 1000).tolist() == list(range(100, 160))
    assert sorted(answered) == list(range(60))


@pytest.mark.parametrize(
    ("code", "kind", "words"),
    [
        (UNKNOWN_SERVER_ERROR, BrokerUnavailable, r"orders\[0\].*UnknownError.*remote\.log\.reader"),
        (29, Error, "read and describe"),
        (43, Error, "UnsupportedForMessageFormat.*brokers' logs"),
    ],
)
def test_a_lasting_error_has_its_own_remedy(brokers, code, kind, words):
    brokers.errors[SOURCE] = code
    client = MetadataClient(brokers.bootstrap_servers, {}, timeout_s=2)
    with closing(client), pytest.raises(kind, match=words):
        client.offsets_at(ASKED, 1000)


def test_the_admin_client_retries_too(brokers):
    capacities = iter([0, 0, 1])
    limit_lookups(brokers, lambda _: next(capacities))
    with clients.admin(brokers.bootstrap_servers) as client:
        assert admin.offsets(client, [SOURCE], 1000) == {SOURCE: 100}
