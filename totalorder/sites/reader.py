"""The name under which applications import the class of `Reader(federation=...)`."""

from totalorder.subscriber.api.reader import FederationReader

__all__ = ["FederationReader"]
