"""`totalorder bench order`: publishes cause-and-effect pairs of events and counts those that are ordered in reverse."""
