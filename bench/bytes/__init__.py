"""`totalorder bench bytes`: writes stamps and cuts to a local broker and measures the size of their logs."""
