"""Relays serve the order of a domain to browsers and light clients."""
