"""`totalorder demo`: orders New York flight events and compares the result with plain Kafka consumers.

The demo starts a broker, the sequencer, producers and subscribers as separate processes. Each producer and subscriber
writes a journal. At the end, the demo compares the journals with each other, the stamps and the lineage tables.

flights     loads the real departures and arrivals of 2013
scenario    defines the producers and the subscribers (arrival and departure boards)
run         runs the phases in order
processes   starts, watches and stops the child processes
link        is a child's connection to the demo
worker      implements the children's roles
supervisor  cleans up if the demo's own process dies
journal     records what a process published or delivered
audit       reads the stamps topic independently of the subscribers
proof       builds the lineage tables and runs the audits
compare     compares two delivery orders and checks completeness
report      computes the figures and the verdict
screen      displays progress and results
domain      runs a user's own topics on the same harness, for `totalorder dev`
command     runs a `totalorder` command as a child process
"""
