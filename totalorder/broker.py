"""The public names of the local Kafka broker."""

from totalorder.local.broker import LocalBroker, free_port, is_port_free

__all__ = ["LocalBroker", "free_port", "is_port_free"]
