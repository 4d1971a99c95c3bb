"""Consumer groups for the tests of `group_id`: simulated ones, and real consumers."""
