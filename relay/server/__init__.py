"""The HTTP server of a relay."""
