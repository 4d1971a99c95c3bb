"""Test support for edge groups: an independent checker, a seeded simulation, and groups of real processes."""
