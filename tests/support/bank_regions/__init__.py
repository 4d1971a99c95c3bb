"""The bank in several regions, for `make regions`."""
