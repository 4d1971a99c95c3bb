"""A live service whose handler writes its own log, for comparison with the lineage tables. Run it as a program.

Each event is a JSON object. Its `does` makes the handler fail always, fail once, or hang in the first process.
"""

import json
import os
import sys
import threading
import time

from totalorder import Retry, SqlitePositions, Subscriber

KINDS = ("plain", "concurrent", "filtered", "exactly-once")
ATTEMPTS = 4
FIRST, SECOND = "first", "second"


def main(kind, nonce, folder, dead_letters, **options):
    """Serve until SIGTERM."""
    log, failed = os.open(f"{folder}/{kind}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND), set()

    def handle(event, connection=None):
        fields = json.loads(event.value)
        line = {"nonce": nonce, "sequence": event.sequence, "tag": event.tag, "time_ms": time.time() * 1000}
        os.write(log, json.dumps(line | fields).encode() + b"\n")
        time.sleep(0.005)

        if fields["does"] == "hang" and nonce == FIRST:
            threading.Event().wait()
        if fields["does"] == "fail":
            raise ValueError("always")
        if fields["does"] == "fail once" and fields["number"] not in failed:
            failed.add(fields["number"])
            raise TimeoutError("once")
        if connection is not None:
            connection.execute("CREATE TABLE IF NOT EXISTS effects (number INTEGER)")
            connection.execute("INSERT INTO effects VALUES (?)", (fields["number"],))

    if kind == "filtered":
        options["where"] = "wanted = TRUE"
    if kind == "exactly-once":
        options["positions"] = SqlitePositions(f"{folder}/effects.db")
    with Subscriber(id=kind, nonce=nonce, live=True, initial="earliest", **options) as subscriber:
        retry = Retry(times=ATTEMPTS - 1, first_s=0.01)
        overlap = {"concurrency": 2, "keys": lambda event: [event.key]} if kind == "concurrent" else {}
        subscriber.run(handle, retry=retry, park=dead_letters, **overlap)


if __name__ == "__main__":
    main(**json.loads(sys.argv[1]))
