"""The part of an installation that `bench job --beside` of another release runs."""
