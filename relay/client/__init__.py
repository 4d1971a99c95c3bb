"""Python clients of a relay."""
