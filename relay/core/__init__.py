"""The pure core of a relay."""
