"""A stateful property test of the life of one service, on the in-memory simulation (docs/internals/testing.md)."""
