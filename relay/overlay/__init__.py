"""The overlay of relays: Pastry routing and Scribe trees, without clocks, I/O or randomness."""
