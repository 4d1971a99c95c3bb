"""Adds the federation `bank` to the directory that `scenario` wrote, if the release has regions.

Its sites are domains of the one broker. `us` joined sealed and has rejoined, and `ap` has left. It has `WRITTEN`
payments, and the exports of `eu` and `us` stopped after the first `EXPORTED`. `bank.json` has the keys in the
federation's order, and those that jumper has yet to get. Every id has closed.

- ledger reads the ordered topic of `eu`, and has a store. It parked `BAD`, applied the other records and called `sync`.
- clerk reads the sites directly, as a standby with a fixed home and a store. It has applied `TAKEN` events.
- jumper reads only the domain of `eu`. A reset has skipped an event that is not its next one.
"""

import contextlib
import json
import sqlite3
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import totalorder as to

SITES = ("eu", "us")
RANKS = {"eu": 1, "us": 2, "ap": 3}
TOPICS = [f"{site}/payments-{site}" for site in SITES]
PARKED = "ledger-parked"
WRITTEN = 30
EXPORTED = 20
TAKEN = 12
BAD = 7
WAIT_S = 600.0
COMMAND = (sys.executable, "-m", "totalorder.cli")


def topics_of(site):
    return (f"payments-{site}", f"ordered-{site}")


def checkpoint_of(root, site):
    return root / f"bank-{site}-checkpoint"


def run(*words):
    return subprocess.run([*COMMAND, *words], check=True, stdout=subprocess.PIPE, text=True).stdout


@contextlib.contextmanager
def running(*words):
    with subprocess.Popen([*COMMAND, *words]) as process:
        try:
            yield
        finally:
            process.terminate()
    assert process.returncode == 0, words


def publish(servers, numbers):
    """Write the even numbers at `eu`, and the odd ones at `us`."""
    producer = Producer({"bootstrap.servers": servers})
    for number in numbers:
        producer.produce(f"payments-{SITES[number % 2]}", b"", b"%d" % number)
        assert producer.flush(WAIT_S) == 0


def federation(servers, root, sites=SITES):
    """Write the federation's file, which is not stored because it has the broker's port."""
    lines = ['name = "bank"']
    for site in sites:
        lines += [f"[sites.{site}]", f"rank = {RANKS[site]}", f'domain = "bank-{site}"']
        lines += [f'bootstrap_servers = "{servers}"']
    path = root.with_name(f"bank-{len(sites)}-sites.toml")
    path.write_text("\n".join(lines))
    return path


def export(servers, path, site):
    """Return the words of a region's export."""
    source = (*TOPICS, "--federation", path, "--home", site, "--start-timeout", str(WAIT_S))
    return ("export", *source, "--id", f"export-{site}", "--to", f"ordered-{site}", "-b", servers)


@contextlib.contextmanager
def exporting(servers, path):
    with contextlib.ExitStack() as stack:
        for site in SITES:
            stack.enter_context(running(*export(servers, path, site), "--standby", "--start", "earliest"))
        yield


def keys(events):
    return [int(event.key) for event in events]


def take(source, count):
    return [source.poll(WAIT_S) for _ in range(count)]


def order(path, count):
    with to.Reader(TOPICS, federation=path, start="earliest") as reader:
        return keys(take(reader, count))


def exported(servers, count):
    """Wait for the first records of each region's ordered topic, and return their keys."""
    found = {}
    for site in SITES:
        with to.Reader([f"ordered-{site}"], domain=f"bank-{site}", bootstrap_servers=servers) as reader:
            found[site] = keys(take(reader, count))
    return found


# --- the ids ----------------------------------------------------------------------------------------------------------


def database_of(root, id_):
    database = sqlite3.connect(root / f"bank-{id_}.db")
    database.execute("CREATE TABLE IF NOT EXISTS seen (number INTEGER)")
    return contextlib.closing(database)


def seen(root, id_):
    with database_of(root, id_) as database:
        return [number for (number,) in database.execute("SELECT number FROM seen ORDER BY rowid")]


def apply(event, database):
    database.execute("INSERT INTO seen VALUES (?)", (int(event.key),))


def subscriber(root, id_, topics, **more):
    store = to.SqlitePositions(root / f"bank-{id_}.db")
    return to.Subscriber(topics, id=id_, initial="earliest", live=True, positions=store, start_timeout_s=WAIT_S, **more)


def run_ledger(servers, root):
    """Apply every payment that has been written. The exports must be running."""

    def handle(event, database):
        if int(event.key) == BAD:
            raise ValueError("a bad payment")
        apply(event, database)

    def sync_and_stop():
        try:
            ledger.sync(WAIT_S)
        finally:
            ledger.stop()

    seen(root, "ledger")  # creates the table
    where = {"domain": "bank-eu", "bootstrap_servers": servers, "export": "export-eu", "lease_s": 0}
    with subscriber(root, "ledger", ["ordered-eu"], **where) as ledger, ThreadPoolExecutor(1) as pool:
        synced = pool.submit(sync_and_stop)
        ledger.run(handle, park=PARKED, signals=False)
        synced.result()


def run_clerk(path, root, count):
    with subscriber(root, "clerk", TOPICS, federation=path, home="us", standby=True) as clerk:
        for _ in range(count):
            event = clerk.poll(WAIT_S)
            with database_of(root, "clerk") as database, database:
                apply(event, database)
                clerk.ack(event, within=database)


def run_jumper(servers, count):
    """Return the keys of its next events, which it acknowledges."""
    where = {"domain": "bank-eu", "bootstrap_servers": servers, "lease_s": 0, "start_timeout_s": WAIT_S}
    with to.Subscriber(["payments-eu"], id="jumper", initial="earliest", **where) as jumper:
        events = take(jumper, count)
        jumper.ack(events[-1])
    return keys(events)


# --- writing the fixture ----------------------------------------------------------------------------------------------


def job(servers, root, site):
    config = root.with_name(f"bank-{site}.toml")
    config.write_text(f"topics = {json.dumps(topics_of(site))}\n[topic_settings]\nstamps_retention_ms = -1\n")
    where = ("--domain", f"bank-{site}", "-b", servers, "--checkpoint-dir", checkpoint_of(root, site))
    return running("sequence", "--config", config, *where)


def wait_for_job(servers, site):
    where = {"domain": f"bank-{site}", "bootstrap_servers": servers, "lease_s": 0, "start_timeout_s": WAIT_S}
    to.Subscriber([f"payments-{site}"], id="witness", **where).close()


def found_federation(servers, root):
    with job(servers, root, "ap"):
        for site in RANKS:
            wait_for_job(servers, site)
        run("sites", "join", "--federation", federation(servers, root, ["eu"]))

        everyone = ("--federation", federation(servers, root, list(RANKS)))
        run("sites", "join", "--sealed", *everyone)
        run("sites", "rejoin", "us", *everyone)
        run("sites", "leave", "ap", *everyone)


def run_regions(servers, root):
    """Return the story."""
    found_federation(servers, root)
    path = federation(servers, root)
    run("parked", "create", PARKED, "-b", servers)

    publish(servers, range(EXPORTED))
    with exporting(servers, path):
        exported(servers, EXPORTED)
        run_ledger(servers, root)
    run_clerk(path, root, TAKEN)

    publish(servers, range(EXPORTED, WRITTEN))
    payments = order(path, WRITTEN)
    assert seen(root, "ledger") == [number for number in payments[:EXPORTED] if number != BAD]
    assert seen(root, "clerk") == payments[:TAKEN]

    assert run_jumper(servers, 2) == [0, 2]
    where = ("--domain", "bank-eu", "-b", servers, "--timeout", str(WAIT_S))
    run("subscriptions", "reset", "jumper", *where, "--skip", "payments-eu:0:4")
    return {"release": to.__version__, "order": payments, "jumper": [4, 6, *range(10, WRITTEN, 2)]}


def main(root):
    with to.LocalBroker(data_dir=root / "broker") as broker:
        servers = broker.bootstrap_servers
        admin = AdminClient({"bootstrap.servers": servers})
        topics = [NewTopic(name, 1, config={"retention.ms": "-1"}) for site in RANKS for name in topics_of(site)]
        for created in admin.create_topics(topics).values():
            created.result(WAIT_S)
        with job(servers, root, "eu"), job(servers, root, "us"):
            story = run_regions(servers, root)
    (root / "bank.json").write_text(json.dumps(story) + "\n", encoding="utf-8")


if __name__ == "__main__" and tuple(map(int, to.__version__.split(".")[:2])) >= (0, 9):
    main(Path(sys.argv[1]))
