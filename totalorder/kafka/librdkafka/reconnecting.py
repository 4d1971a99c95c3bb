"""Replaces librdkafka consumers after a broker has left the cluster.

librdkafka sends its metadata requests to the broker that it used last. If that one is frozen, the client learns of the
new leaders only when a request times out, after a minute. It has no call that closes one connection.
"""

from collections.abc import Mapping
from typing import Any

from totalorder.kafka.connection.membership import membership_of


class Departures:
    """Tracks whether a broker has left the cluster since a client was created."""

    def __init__(self, bootstrap_servers: str) -> None:
        self._membership = membership_of(bootstrap_servers)
        self._handled = self._membership.departures

    def is_due(self) -> bool:
        """Returns whether a broker has left."""
        return self._membership.departures != self._handled

    def renewed(self, settings: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the settings for the next client. It starts from the brokers that are left."""
        self._handled = self._membership.departures
        listed = [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host, port in self._membership.listed]
        departed = {f"{host}:{port}" for host, port in self._membership.departed}
        given = [server for server in settings["bootstrap.servers"].split(",") if server not in departed]
        return {**settings, "bootstrap.servers": ",".join(dict.fromkeys([*listed, *given]))}
