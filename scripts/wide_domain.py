"""Runs a domain with many partitions on a real broker, beside a live and a stamped Subscriber: make wide

It prints each one's median latency in every tenth of the run, and fails if they differ in any event or its place.
"""

import argparse
import sys
from contextlib import ExitStack

import numpy as np

from totalorder.bench.harness.deployment import deployed
from totalorder.bench.harness.java_producer import JavaProducer
from totalorder.bench.harness.latency import Receiver, arrivals, delays_of
from totalorder.bench.harness.readers import receive

WAYS = ("subscriber", "stamps-subscriber")


def main(partitions: int, rate: int, minutes: float, trigger_ms: int) -> int:
    with deployed(partitions) as deployment, JavaProducer(deployment.servers) as producer, ExitStack() as stack:
        deployment.start_job("--trigger-ms", str(trigger_ms))
        producer.prime(deployment.topics, deployment.each)
        deployment.wait_until_stamped()
        receivers = {way: stack.enter_context(Receiver(receive, deployment.reading(way))) for way in WAYS}
        print("publishing", flush=True)
        producer.start(deployment.topics, deployment.each, rate, round(rate * 60 * minutes))
        published = producer.finish(deployment.processes.check)
        found = arrivals(receivers, published.events)
    print(f"{published.events:,} events at {published.events_per_s:,.0f} a second. Median latency in seconds:")
    for way, rows in found.items():
        print(way, *(f"{np.median(delays_of(part)):.2f}" for part in np.array_split(rows, 10)))
    live, stamped = found.values()
    agree = np.array_equal(live[:, 0], stamped[:, 0])
    print("The subscribers agree." if agree else "The subscribers have different orders.")
    return int(not agree)


if __name__ == "__main__":
    given = argparse.ArgumentParser(description=__doc__)
    for name, default in {"partitions": 5_000, "rate": 2_000, "minutes": 10.0, "trigger-ms": 3_000}.items():
        given.add_argument(f"--{name}", type=type(default), default=default)
    sys.exit(main(**vars(given.parse_args())))
