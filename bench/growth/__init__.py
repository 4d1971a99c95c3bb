"""`totalorder bench growth`: runs the engine on larger and larger domains and fits growth exponents to its costs."""
