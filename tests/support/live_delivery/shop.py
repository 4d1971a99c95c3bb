"""A live subscriber that commits each event with its position, and kills itself with SIGKILL at a chosen step."""

import os
import signal
import sys

import sqlalchemy

from totalorder.subscriber import Subscriber
from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions

STEPS = ("effect", "ack", "commit")


def main(url, servers, domain, topics, prefix, count, step):
    """Die after `step` of event number `count` among those whose values start with `prefix`."""
    engine, left = sqlalchemy.create_engine(url), int(count)

    def done(name):
        if not left and name == step:
            os.kill(os.getpid(), signal.SIGKILL)

    store, where = SqlAlchemyPositions(engine), {"domain": domain, "bootstrap_servers": servers}
    with Subscriber(topics.split(","), id="shop", live=True, positions=store, **where) as subscriber:
        os.write(1, b"ready\n")
        for event in subscriber:
            value = event.value.decode()
            left -= value.startswith(prefix)
            with engine.begin() as connection:
                connection.execute(sqlalchemy.text("INSERT INTO effects (value) VALUES (:value)"), {"value": value})
                done("effect")
                subscriber.ack(event, within=connection)
                done("ack")
            done("commit")


if __name__ == "__main__":
    main(*sys.argv[1:])
