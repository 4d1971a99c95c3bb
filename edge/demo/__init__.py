"""The edge demo."""
