"""Support for the tests that use real Debezium or its records."""
