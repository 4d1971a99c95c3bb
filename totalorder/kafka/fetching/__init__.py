"""The fetch loop of the default client (docs/adr/0027)."""
