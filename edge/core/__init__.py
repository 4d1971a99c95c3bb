"""The pure core of an edge group."""
