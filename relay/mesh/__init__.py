"""Links between relays."""
