"""Shared code for the tests of ordered topics."""
