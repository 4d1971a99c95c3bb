"""Turns ordered records into whole transactions. It has no clock, and only `spill` does I/O."""
