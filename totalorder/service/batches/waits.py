"""The errors that hold a replica although nothing is wrong with its event or its database."""

from totalorder.errors import Error


class MustWait(Error):
    """The replica may not apply its next event yet."""


class NeedsRelease(MustWait):
    """Only a worker of another release may apply the event."""
