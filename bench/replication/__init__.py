"""`totalorder bench replication`."""
