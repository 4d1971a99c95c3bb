"""`totalorder bench kernel`: times the compiled stamping kernel against a plain Python reference implementation."""
