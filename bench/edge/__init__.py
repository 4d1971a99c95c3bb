"""`totalorder bench edge`."""
