"""Connects the merge to the sites.

`links` is the interface to the sites, which `threads` implements on Kafka with `client`, and the tests implement in a
simulation. `stream` feeds the merge through it. `ownership` and `subscription` add what a subscriber id needs: fencing,
saved positions and delivery reservations. `store` and `receipts` write positions to a database and deliveries to Kafka.
"""
