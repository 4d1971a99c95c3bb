"""Finds partitions without a leader, which keep the job from responding even to subscribers of other topics."""

from contextlib import closing

from totalorder.errors import Error, SequencerUnavailable
from totalorder.kafka.kafka_python.domain_topics import DomainTopicList
from totalorder.subscriber.options import Options
from totalorder.text import few

_TIMEOUT_S = 5.0
_NAMED = 5


def no_response(options: Options, why: str, remedy: str, *, also: str = "") -> SequencerUnavailable:
    """Return the error for a wait for the job that has timed out.

    `remedy` applies if no partition is offline, and `also` follows it in either case.
    """
    what = f"No response from the sequencer of domain {options.domain!r} within {options.start_timeout_s:g} s: {why}"
    if offline := _offline_partitions(options):
        what += f". The job needs every partition of the domain, and Kafka has no leader for {few(offline, _NAMED)}"
        remedy = (
            "Restart the broker that has the partition; `totalorder status` names it. Then check that "
            "`totalorder sequence` is running, and try again"
        )
    return SequencerUnavailable(what, remedy=f"{remedy}. {also}" if also else remedy)


def _offline_partitions(options: Options) -> list[str]:
    """Return the domain's offline partitions, as far as this client may list and describe its topics."""
    from totalorder.kafka.connection.metadata import MetadataClient  # importing the library must not import a client

    servers, kafka = options.bootstrap_servers, options.kafka or {}
    if options.transport is not None or not (listed := DomainTopicList(options.domain, servers, kafka).look_up(None)):
        return []

    try:
        with closing(MetadataClient(servers, kafka, timeout_s=_TIMEOUT_S)) as metadata:
            cluster = metadata.describe(listed.names)
    except Error:  # the timeout remains the error to report
        return []

    return [
        f"{name}[{partition}]"
        for name, topic in sorted(cluster.topics.items())
        for partition, leader in enumerate(topic.leaders)
        if leader not in cluster.brokers
    ]
