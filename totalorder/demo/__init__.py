"""`totalorder demo`: orders New York flight events and compares the result with plain Kafka consumers.

The demo starts a broker, the sequencer, producers and subscribers as separate processes. Each producer and subscriber
writes a journal. At the end, the demo compares the journals with each other, the stamps and the lineage tables.

flights     loads the real departures and arrivals of 2013
scenario    defines the producers and the subscribers (arrival and departure boards)
run         runs the phases in order
sequencer   creates the topics and starts the job
worker      implements the children's roles
journal     records what a process published or delivered
audit       reads the stamps topic independently of the subscribers
proof       builds the lineage tables and runs the audits
compare     compares two delivery orders and checks completeness
report      computes the figures and the verdict
screen      displays progress and results
"""
