"""Finds the settings of a site's cluster that can lose a seal, or that slow down readers in other regions."""

from collections.abc import Iterable, Mapping
from contextlib import closing

from totalorder.kafka.kafka_python import replication
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.sites.federation import Site

_SEND_BUFFER = "socket.send.buffer.bytes"
_AUTOTUNED_BYTES = 4 << 20
"""Linux grows a send buffer up to this size by default, unless the program has set one."""
_FAR_TRIP_S = 0.2
_TIMEOUT_S = 10.0


def cluster_warnings(site: Site, *, is_far: bool) -> list[str]:
    """Return a warning for each weak setting. It skips those that the site's login may not describe.

    `is_far` says whether the federation has another cluster.
    """
    found, topic = [], site.membership_topic
    with closing(TopicInspector(site.bootstrap_servers, site.kafka, timeout_s=_TIMEOUT_S)) as inspector:
        if configs := {name: entry["value"] for name, entry in inspector.configs(topic).items()}:
            found += membership_warnings(topic, configs, inspector.replicas(topic), inspector.brokers())
        if is_far:
            found += send_buffer_warnings(site.name, map(int, inspector.broker_values(_SEND_BUFFER)))
    return found


def membership_warnings(topic: str, configs: Mapping[str, str], replicas: int, brokers: int) -> list[str]:
    """Return a warning for each replication rule that `<domain>.sites` breaks."""
    remedies = replication.weaknesses(configs, replicas, brokers)
    return [f"Weak replication: {topic} can lose a seal when a broker fails. {remedy}" for remedy in remedies]


def send_buffer_warnings(site: str, sizes: Iterable[int]) -> list[str]:
    """Return a warning if one of the brokers' send buffers is fixed at a small size."""
    small = [size for size in sizes if 0 < size < _AUTOTUNED_BYTES]
    if not small:
        return []
    warning = (
        f"Small send buffer: a broker of site {site!r} has {_SEND_BUFFER}={min(small)}, so an export with a round trip "
        f"of {_FAR_TRIP_S * 1000:.0f} ms gets only about {min(small) / _FAR_TRIP_S / 1000:,.0f} kB/s from it. Set it "
        "to -1, and restart the broker (docs/operations/sizing.md#links-between-regions)"
    )
    return [warning]
