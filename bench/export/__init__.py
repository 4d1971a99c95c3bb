"""The benchmark of ordered topics."""
