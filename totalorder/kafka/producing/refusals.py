"""The error for records that Kafka will not take. It imports no client, so that any code can recognize it."""

from totalorder.errors import Error


class RecordsRefused(Error):
    """Kafka refused a record because of its content or destination. Its transaction was certainly not committed."""
