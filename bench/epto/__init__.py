"""`totalorder bench epto`."""
