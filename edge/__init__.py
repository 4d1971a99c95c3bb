"""Edge groups order events on a site without a broker."""
