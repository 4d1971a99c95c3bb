"""Connects the merge to the sites.

`threads` has the links to the sites, which the tests replace with a simulation. They use `client` for requests,
`site_stream` for events and `ends` for end offsets. `stream` feeds the merge through them.

`ownership`, `moving_home` and `subscription` add what a subscriber id needs: fencing, saved positions and delivery
reservations. `tracker` serves `sync`. `store` and `receipts` write positions to a database and deliveries to Kafka.
"""
