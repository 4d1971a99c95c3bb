"""Connects the merge to the sites.

`threads` has the links to the sites, which use `client` and which the tests replace with a simulation. `stream` feeds
the merge through them. `ownership` and `subscription` add what a subscriber id needs: fencing, saved positions and
delivery reservations. `store` and `receipts` write positions to a database and deliveries to Kafka.
"""
