"""`totalorder bench scribe`."""
