"""Looks at the transactions of a real broker."""


def has_open_transaction(admin, partitions):
    """Asks for the producers, because a transaction can end between two requests for end offsets."""
    states = admin.describe_producers(partitions).values()
    return any(one.current_transaction_start_offset >= 0 for state in states for one in state.active_producers)
