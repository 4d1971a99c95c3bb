"""`totalorder bench services`: the services that the manual teaches, compared with hand-written consumers."""
