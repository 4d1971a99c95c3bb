"""`totalorder bench relay`."""
