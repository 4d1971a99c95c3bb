"""A plain consumer, and the service that replaces it. Each appends its events to one file, and ends at SIGTERM."""

import json
import os
import signal
import sys
import threading

from confluent_kafka import Consumer, KafkaError, KafkaException


def commits(consumer, message):
    try:
        return consumer.commit(message, asynchronous=False)
    except KafkaException as error:
        if error.args[0].code() != KafkaError.STALE_MEMBER_EPOCH:  # the next heartbeat brings the new epoch
            raise
    return None


def consume(write, topics, group, servers, protocol, **_):
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    settings = {"bootstrap.servers": servers, "group.id": group, "group.protocol": protocol}
    settings |= {"auto.offset.reset": "earliest", "enable.auto.commit": False}
    if protocol == "classic":
        settings |= {"heartbeat.interval.ms": 500}

    consumer = Consumer(settings)
    consumer.subscribe(topics)
    while not stopped.is_set():
        if (message := consumer.poll(0.1)) is not None and message.error() is None:
            write(message.value())
            assert any(commits(consumer, message) for _ in range(10_000))
    consumer.close()


def serve(write, topics, group, servers, domain, concurrency=None, **_):
    import totalorder as to

    where = {"domain": domain, "bootstrap_servers": servers, "start_timeout_s": 240}
    with to.Subscriber(topics, id=group, group_id=group, live=True, initial="earliest", **where) as subscriber:
        options = {"concurrency": concurrency, "keys": lambda event: [event.key]} if concurrency else {}
        subscriber.run(lambda event: write(event.value), **options)


if __name__ == "__main__":
    task = json.loads(sys.argv[1])
    log = os.open(task["log"], os.O_WRONLY | os.O_APPEND)
    {"consumer": consume, "service": serve}[task["kind"]](
        lambda value: os.write(log, b"%d %s\n" % (os.getpid(), value)), **task
    )
