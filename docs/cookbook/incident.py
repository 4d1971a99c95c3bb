"""Replay the events between two positions, in the order in which every subscriber received them.

    python incident.py "$BEGIN" "$END" localhost:9092

Both arguments are values of event.position from your logs, whether the service is live or not.
The program prints each event after BEGIN, up to and including END, as a line of JSON with the number of orders that
its customer has placed since BEGIN. A Reader has no subscription, so it affects no service and needs no running job.
It is not live, because only the stamps show where reading ends.
"""

import argparse
import collections
import json

import totalorder as to


def main(begin: str, end: str, servers: str) -> None:
    start, until = to.parse_position(begin), to.parse_position(end)
    seen: collections.Counter[int] = collections.Counter()
    with to.Reader(
        ["customers", "orders"], domain=start.domain, bootstrap_servers=servers, start=start, until=until
    ) as reader:
        for event in reader:
            record = json.loads(event.value or b"{}")
            customer = record.get("customer", record.get("id"))
            seen[customer] += event.topic == "orders"
            print(json.dumps({"at": str(event.position), "topic": event.topic, "orders": seen[customer], **record}))


if __name__ == "__main__":
    given = argparse.ArgumentParser()
    for name in ("begin", "end", "servers"):
        given.add_argument(name)
    main(**vars(given.parse_args()))
