"""The name under which applications import the class of `Subscriber(federation=...)`."""

from totalorder.subscriber.api.subscriber import FederationSubscriber

__all__ = ["FederationSubscriber"]
