"""`totalorder demo --relay`: the flights reach a browser and Python clients through relays, and one relay is killed.

The demo starts Kafka, the sequencer and four relays that form a mesh. Halfway through publishing, it kills the relay
that has the most clients. At the end it reads the order directly from Kafka and compares each client's events with it.

clients  the clients, each with its topics and its filter
run      the phases of a run
verdict  the comparison, and how it is shown
"""
