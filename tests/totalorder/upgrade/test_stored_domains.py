"""The current code continues the domain that each release stored. `releases.scenario` describes these domains."""

import base64
import contextlib
import json
import os
import signal
import sqlite3
import subprocess
import sys

import pytest
from deltalake import DeltaTable
from harness.spark_job import read_log
from harness.spark_process import uncommit
from harness.spark_shared import shared_session
from kafka import TopicPartition
from releases import live, regions, scenario, services, wide
from releases.killed import run_until_killed
from releases.scenario import STAMPED, TOPICS, UNSTAMPED, publish, row, subscriber, take
from releases.stored import (
    EARLY,
    FIRST,
    NAMES,
    WITH_LIVE,
    WITH_REGIONS,
    WITH_SERVICES,
    StoredDomain,
    last_commit,
    saved_state_values,
)
from waiting import wait_until

import totalorder as to
from totalorder.config import make_settings
from totalorder.jobs.storage.checkpoint_lock import CheckpointLock
from totalorder.kafka.kafka_python import clients
from totalorder.sinks import local_reader
from totalorder.sinks.audit.auditor import Auditor
from totalorder.sinks.audit.evidence import Evidence
from totalorder.sinks.audit.incremental import audit_incrementally
from totalorder.sinks.local_reader import read_small
from totalorder.sinks.runner import Lineage
from totalorder.sinks.schema import TABLES, VERSION, VERSION_PROPERTY
from totalorder.sinks.settings import LineageSettings
from totalorder.sinks.tables import LineageTables
from totalorder.streaming.recover import recover
from totalorder.streaming.runner import Sequencer
from totalorder.upgrade.checkpoint import Checkpoint
from totalorder.upgrade.copying import Copy
from totalorder.upgrade.logs import Logs
from totalorder.upgrade.procedure import upgrade

pytestmark = [pytest.mark.broker, pytest.mark.timeout(1800)]
ALL = STAMPED + UNSTAMPED + 10
LAST_TOPICS = {"witness": TOPICS, "billing": TOPICS, "idle": TOPICS[:1], "audit": TOPICS[2:], "ledger": TOPICS[:2]}
OWN = [f"shop.{name}" for name in ("control", "stamps", "grants", "positions", "receipts", "cuts", "state")]


@pytest.fixture
def spark():
    return shared_session()


@contextlib.contextmanager
def opened(name, root):
    domain = StoredDomain(name, root)
    with to.LocalBroker(data_dir=domain.broker) as broker:
        domain.servers = broker.bootstrap_servers
        yield domain


def history(domain, **options):
    with to.Reader(TOPICS, domain="shop", bootstrap_servers=domain.servers, until="now", **options) as reader:
        return [row(event) for event in reader]


def held(domain):
    with Logs(domain.settings(domain.servers)) as logs:
        return logs.ranges(*OWN)


def resume(domain, id_, count):
    """Return the next events of an id, and acknowledge them."""
    path = domain.root / "ledger.db"
    more = {"positions": to.SqlitePositions(path)} if id_ == "ledger" else {}
    with subscriber(domain.servers, id_, LAST_TOPICS[id_], **more) as each:
        events = take(each, count)
        with contextlib.closing(sqlite3.connect(path)) as database, database:
            each.ack(events[-1], **{"within": database} if more else {})
        return events


def check_delivery(domain, spark, ids=None, **settings):
    """Run the job, and check that every id gets its pending events and then the new ones."""
    old, pending = domain.story["order"], domain.story["pending"]
    with Sequencer(domain.settings(domain.servers, **settings), spark=spark):
        publish(domain.servers, range(STAMPED + UNSTAMPED, ALL))
        new = [row(event) for event in resume(domain, "witness", ALL - STAMPED)]
        assert sorted(key for *_, key in new) == [f"k{number}" for number in range(STAMPED, ALL)]
        assert old[-1][0] < new[0][0] <= old[-1][0] + 3  # Only a request of tardy or witness can come in between.
        for topic in TOPICS:
            numbers = [n for _, name, n, *_ in old + new if name == topic]
            assert numbers == list(range(1, len(numbers) + 1))
        for id_ in ids or pending.keys() - {"witness"}:
            expected = [each for each in old if each[0] in pending[id_]]
            expected += [each for each in new if each[1] in LAST_TOPICS[id_]]
            events = resume(domain, id_, len(expected))
            assert [row(event) for event in events] == expected, id_
            if id_ == "billing":
                assert {event.tag for event in events[:10]} == {"redelivered"}
                assert {event.tag for event in events[-len(new) :]} == {None}
    return old + new


def check_lineage(domain, spark, order, repeated=0):
    """Check that the lineage job continues the old tables, and that the audits hold over old and new rows."""
    assert len(read_small(str(domain.tables), "events")) == scenario.IN_TABLES
    assert any(read_small(str(domain.tables), "cuts")["slice_times"].to_pylist()) == (domain.name not in EARLY)
    settings = LineageSettings(tables=str(domain.tables), domain="shop", bootstrap_servers=domain.servers, interval_s=0)
    with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
        lineage.check_caught_up()
    assert (lineage.written.repeated, lineage.written.unusable) == (repeated, 0)
    events = read_small(str(domain.tables), "events").sort_by("g").select(["g", "topic", "n", "partition", "offset"])
    assert [list(each.values()) for each in events.to_pylist()] == [each[:-1] for each in order]
    deliveries = read_small(str(domain.tables), "deliveries").to_pylist()
    assert sorted(each["g"] for each in deliveries if each["subscriber"] == "witness") == [each[0] for each in order]
    assert read_small(str(domain.tables), "cuts").sort_by("cut")["slice_times"][-1].as_py()
    outcome = audit_incrementally(Evidence(str(domain.tables), spark.newSession))
    assert {each.audit.name: each.rows for each in outcome.results if each.verdict != "holds"} == {}
    assert (outcome.after_g, outcome.proven_g >= order[-1][0]) == (0, True)


def check_wide(domain, spark):
    """Check that the job replays a batch with packed samples, and that marked events do not take effect again."""
    root = domain.root
    count = json.loads((root / "wide.json").read_text())["events"]
    assert wide.newest_version(root) >= 3
    assert len(wide.rows(root, "SELECT mark FROM totalorder_marks WHERE mark LIKE 'done/%'")) == wide.PARTITIONS - 1

    def handle(event, database):
        wide.apply(event, database)
        if event.n == 2 * wide.PARTITIONS:
            pool.stop()

    uncommit(root / wide.DOMAIN)
    where = {"domain": wide.DOMAIN, "bootstrap_servers": domain.servers, "checkpoint_dir": str(root / wide.DOMAIN)}
    settings = make_settings(topics=(wide.TOPIC,), **where)
    with Sequencer(settings, spark=spark), wide.pool(domain.servers, root) as pool:
        pool.run(handle)
        wait_until(lambda: len(read_log(settings).events()) == count, "all is stamped", bound_s=wide.WAIT_S)
    assert sorted(wide.rows(root, "SELECT number FROM seen")) == list(range(2 * wide.PARTITIONS))


def check_live(domain, spark):
    """Check that live subscribers resume, and that the tables and audits take their old and new receipts."""
    root, servers, tables = domain.root, domain.servers, str(domain.root / live.TABLES)
    order = json.loads((root / "live.json").read_text())["order"]
    assert len(read_small(tables, "events")) == live.IN_TABLES
    assert set(read_small(tables, "deliveries")["subscriber"].to_pylist()) == {"witness", "screen", "ledger"}

    where = {"domain": live.DOMAIN, "bootstrap_servers": servers}
    settings = make_settings(topics=live.TOPICS, checkpoint_dir=str(root / live.CHECKPOINT), **where)
    with Sequencer(settings, spark=spark), contextlib.ExitStack() as stack:
        witness, screen, ledger = (
            stack.enter_context(live.subscriber(servers, root, id_)) for id_ in ("witness", "screen", "ledger")
        )
        live.publish(servers, range(len(order), len(order) + 10))
        pending = live.take(witness, live.OUTAGE + 10)
        assert pending[: live.OUTAGE] == order[live.STAMPED :]
        assert live.take(screen, len(pending)) == pending
        order = order[: live.STAMPED] + pending
        assert live.apply(ledger, root, 10) == order
        live.confirm(screen)
        live.confirm(ledger)

    old = read_small(tables, "deliveries").to_pylist()
    recording = LineageSettings(tables=tables, interval_s=0, headers=True, **where)
    with Lineage(recording, until_caught_up=True, spark=spark) as lineage:
        lineage.wait()
        lineage.check_caught_up()
    assert lineage.written.unusable == 0
    stamped, deliveries = (
        set(read_small(tables, "events")["g"].to_pylist()),
        read_small(tables, "deliveries").to_pylist(),
    )
    assert len(stamped) == len(order)
    for id_ in ("witness", "screen", "ledger"):
        assert {each["g"] for each in deliveries if each["subscriber"] == id_} == stamped, id_
    assert all(each in deliveries for each in old)
    if domain.name == WITH_LIVE[0]:  # Its tables lack these columns.
        assert all(each["outcome"] is each["inferred"] is None for each in old)
    assert {each["outcome"] for each in deliveries if each["g"] == max(stamped)} == {"acknowledged"}
    assert read_small(tables, "events")["headers"].null_count == live.IN_TABLES
    outcome = audit_incrementally(Evidence(tables, spark.newSession))
    assert {each.audit.name: each.rows for each in outcome.results if each.verdict not in ("holds", "empty")} == {}
    assert outcome.proven_g >= max(stamped)


def check_services(domain, spark, caplog):
    """Check that the ids with a group, after a reset and of a federation get their pending events, and no others."""
    root, servers = domain.root, domain.servers
    story = json.loads((root / "desk.json").read_text())
    assert {group: services.commits(servers, group) for group in story["commits"]} == story["commits"]
    offset, metadata = story["commits"]["old-team"][0]
    if domain.name == WITH_SERVICES[0]:
        assert (offset, metadata) == (11, "totalorder:desk:regrouped:11")
    else:
        assert base64.b64decode(metadata, validate=True) == b"totalorder:desk:regrouped:%d" % offset

    where = {"domain": services.DOMAIN, "bootstrap_servers": servers}
    settings = make_settings(topics=services.TOPICS, checkpoint_dir=str(root / services.CHECKPOINT), **where)
    with Sequencer(settings, spark=spark):
        services.publish(servers, range(services.STAMPED, services.STAMPED + 8))
        new = services.keys(services.receive(servers, root, "witness", 8))
        assert sorted(new) == list(range(services.STAMPED, services.STAMPED + 8))
        for id_, pending in story["pending"].items():
            assert services.keys(services.receive(servers, root, id_, len(pending + new))) == pending + new, id_

    for id_, before in (("rewound", story["order"]), ("branch", story["order"][: services.TAKEN])):
        with services.database_of(root, id_) as database:
            seen = [number for (number,) in database.execute("SELECT number FROM seen ORDER BY rowid")]
        assert seen == before + story["pending"][id_] + new, id_

    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert [text for text in warnings if "consumer group" in text] == [], "the old commits are the ids' own"


def schema_versions(domain):
    return {DeltaTable(domain.tables / name).metadata().configuration.get(VERSION_PROPERTY) for name in TABLES}


@pytest.mark.spark
@pytest.mark.parametrize(
    "name",
    [name if name == NAMES[-1] else pytest.param(name, marks=pytest.mark.long) for name in NAMES],
)
def test_the_domain_of_each_release_continues(name, spark, tmp_path, caplog):
    with opened(name, tmp_path) as domain:
        if name in WITH_SERVICES:  # first, because the broker expires the groups' offsets ten minutes after its start
            check_services(domain, spark, caplog)
        if name == FIRST:
            report = upgrade(domain.settings(domain.servers), tables=str(domain.tables), spark=spark, settle_s=0.1)
            assert (report.converted, report.g, report.discarded_requests) == (True, domain.story["order"][-1][0], 1)
            assert schema_versions(domain) == {str(VERSION)}
        repeated = 0
        if name == NAMES[-1]:  # The batch in which its two shards were killed runs again on their merged state.
            uncommit(domain.checkpoint)
            repeated = 5  # its four stamps records and its response
        assert history(domain) == domain.story["order"]
        order = check_delivery(domain, spark)
        assert history(domain) == order
        check_lineage(domain, spark, order, repeated)
        if name not in EARLY:
            check_wide(domain, spark)
        if name in WITH_LIVE:
            check_live(domain, spark)


@pytest.mark.parametrize("name", WITH_REGIONS)
def test_the_stored_federation_has_every_optional_field(name, tmp_path):
    broker = StoredDomain(name, tmp_path).broker
    logs = b"".join(path.read_bytes() for path in broker.rglob("bank-*/*.log"))
    for field in ("skipped", "final", "fixed", "reads", "committed"):
        assert f'"{field}":'.encode() in logs, field


@pytest.mark.spark
@pytest.mark.parametrize("name", WITH_REGIONS)
@pytest.mark.long
def test_the_regions_of_each_release_continue(name, spark, tmp_path):
    with opened(name, tmp_path / "domain") as domain, contextlib.ExitStack() as jobs:
        root, servers = domain.root, domain.servers
        story = json.loads((root / "bank.json").read_text())
        assert name.startswith(story["release"])
        for site in regions.SITES:
            where = {"domain": f"bank-{site}", "checkpoint_dir": str(regions.checkpoint_of(root, site))}
            settings = make_settings(topics=regions.topics_of(site), bootstrap_servers=servers, **where)
            jobs.enter_context(Sequencer(settings, spark=spark))

        path = regions.federation(servers, root)  # It lacks `ap`, which is an error unless that site has left.
        count = regions.WRITTEN + 2
        regions.publish(servers, range(regions.WRITTEN, count))
        order = regions.order(path, count)
        assert order[: regions.WRITTEN] == story["order"]

        with regions.exporting(servers, path):
            assert regions.exported(servers, count) == dict.fromkeys(regions.SITES, order)
            regions.run_ledger(servers, root)
        regions.run(*regions.export(servers, path, "eu"), "--verify")
        assert regions.seen(root, "ledger") == [number for number in order if number != regions.BAD]
        (parked,) = regions.run("parked", "list", regions.PARKED, "-b", servers, "--json").splitlines()
        assert "a bad payment" in parked

        regions.run_clerk(path, root, count - regions.TAKEN)
        assert regions.seen(root, "clerk") == order
        assert regions.run_jumper(servers, len(story["jumper"])) == story["jumper"]


@pytest.mark.long
@pytest.mark.spark
def test_an_upgrade_that_is_killed_at_every_step_loses_nothing(spark, tmp_path):
    points = tmp_path / "points"
    points.touch()
    with opened(FIRST, tmp_path / "domain") as domain:
        domain.stop_at(last_commit() - 1, last_commit())  # The old job was killed too.
        before, settings = held(domain), domain.settings(domain.servers)
        while code := run_until_killed(domain.servers, str(domain.checkpoint), points):
            assert code == -signal.SIGKILL
            if not (domain.checkpoint / "before-upgrade" / "journal.json").exists():
                now = held(domain)
                assert all(now[at][0] == begin for at, (begin, _) in before.items()), "deleted before verification"
            if not points.read_text().endswith("building the checkpoint 3\n"):
                with pytest.raises(to.UpgradeNeeded, match="totalorder upgrade"):
                    Sequencer(settings, spark=spark).start()
        assert len(points.read_text().splitlines()) >= 25

        class Killed(BaseException):
            pass

        def after_one_commit(step, done, total):
            if step == "converting the lineage tables" and 0 < done < total:
                raise Killed

        for _ in range(len(TABLES) - 1):
            with pytest.raises(Killed):
                upgrade(settings, tables=str(domain.tables), spark=spark, progress=after_one_commit)
        assert upgrade(settings, tables=str(domain.tables), spark=spark).tables == ("cuts",)
        assert history(domain) == domain.story["order"]
        check_lineage(domain, spark, check_delivery(domain, spark))


@pytest.mark.long
@pytest.mark.spark
def test_a_checkpoint_at_a_uri_whose_early_stamps_have_expired_continues_and_recovers(spark, tmp_path):
    with opened(FIRST, tmp_path) as domain:
        with clients.admin(domain.servers) as admin:
            admin.delete_records({TopicPartition("shop.stamps", at): 8 + at for at in range(4)})
        location = {"checkpoint_dir": domain.checkpoint.as_uri()}
        upgrade(domain.settings(domain.servers, **location), tables=domain.tables.as_uri(), spark=spark, settle_s=0.1)
        remaining = history(domain, on_lost="skip")
        assert 150 < len(remaining) < STAMPED
        assert remaining == domain.story["order"][-len(remaining) :]
        order = check_delivery(domain, spark, ["billing"], **location)
        check_lineage(domain, spark, order)
        report = recover(domain.settings(domain.servers, checkpoint_dir=str(tmp_path / "recovered")), check=True)
        assert report.g >= order[-1][0]


def run(domain, *words):
    command = [sys.executable, "-m", "totalorder.cli", *map(str, words)]
    environment = os.environ | {"TOTALORDER_BOOTSTRAP_SERVERS": domain.servers}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.long
@pytest.mark.spark
def test_every_command_names_the_upgrade_and_works_after_it(tmp_path):
    with opened(FIRST, tmp_path) as domain:
        shop, tables = ("--domain", "shop"), ("--tables", domain.tables)
        job = (*shop, "--topics", ",".join(TOPICS), "--keyframe-every", 16, "--checkpoint-dir")
        for words in (
            ("sequence", *job, domain.checkpoint),
            ("recover", "--check", *job, tmp_path / "empty"),
            ("subscribe", "orders", "--id", "idle", *shop),
            ("read", "orders", *shop),
            ("inspect", *shop),
            ("inspect", "--grants", *shop),
            ("lineage", *shop, *tables),
            ("audit", *tables),
            ("sql", *tables, "SELECT count(*) FROM events"),
        ):
            done = run(domain, *words)
            assert done.returncode in (1, 2), words
            assert "`totalorder upgrade --domain" in done.stderr, words
            assert "Traceback" not in done.stderr
        words, before = ("upgrade", *shop, "--checkpoint-dir", domain.checkpoint, *tables), held(domain)
        done = run(domain, *words, "--check")
        assert done.stdout.endswith("Nothing was changed.\n"), done.stderr
        assert held(domain) == before
        assert json.loads((domain.checkpoint / "domain.json").read_text())["version"] == 3
        report = json.loads(run(domain, *words, "--json").stdout)
        assert (report["converted"], report["tables"]) == (True, list(TABLES))
        assert len(run(domain, "read", *TOPICS, *shop, "--until", "now").stdout.splitlines()) == STAMPED
        *_, last = map(json.loads, run(domain, "inspect", *shop, "--json", "--last", 1).stdout.splitlines())
        ends = {(topic, partition): offset + 1 for _, topic, _, partition, offset, _ in domain.story["order"]}
        assert last["frontier"] == [[*partition, end] for partition, end in sorted(ends.items())]
        assert run(domain, "audit", *tables).returncode == 0
        assert "has the current checkpoint and topic formats" in run(domain, *words[:-2]).stdout


def test_an_upgrade_that_has_no_unread_request_to_read(tmp_path, monkeypatch):
    """The stored domain has an unread request. Without one, other topics are in the consumer's cached metadata."""
    monkeypatch.setattr(Checkpoint, "state_values", saved_state_values)
    monkeypatch.setattr(Copy, "_unread_requests", lambda _: 0)
    with opened(FIRST, tmp_path) as domain:
        assert upgrade(domain.settings(domain.servers), settle_s=0.1).converted
        assert history(domain) == domain.story["order"]


@pytest.mark.long
def test_it_refuses_to_run_beside_a_job_or_subscriber(tmp_path, monkeypatch):
    monkeypatch.setattr(Checkpoint, "state_values", saved_state_values)
    with opened(FIRST, tmp_path) as domain, clients.producer(domain.servers) as producer:
        settings, before = domain.settings(domain.servers), held(domain)
        for directory, job in ((domain.checkpoint, "sequencer"), (domain.tables, "lineage")):
            with CheckpointLock(directory, 0), pytest.raises(to.StateError, match=f"still active: the {job} job"):
                upgrade(settings, tables=str(domain.tables))
        assert held(domain) == before
        with pytest.raises(to.SettingsError, match="belongs to another domain"):
            upgrade(settings.model_copy(update={"domain": "other"}))

        def write_at(wanted):
            def progress(step, *_):
                if step == wanted:
                    producer.send("shop.positions", key=b"other/1", value=None, partition=0).get(60)

            return progress

        for step in ("waiting for running jobs and subscribers", "waiting for late writes"):
            with pytest.raises(to.StateError, match="Domain is still active"):
                upgrade(settings, progress=write_at(step), settle_s=0.1)
            assert {begin for begin, _ in held(domain).values()} == {0}
        upgrade(settings, settle_s=0.1)
        assert history(domain) == domain.story["order"]


@pytest.mark.long
@pytest.mark.spark
def test_a_domain_that_has_stamped_nothing_starts_at_its_old_offsets(spark, tmp_path):
    with opened(FIRST, tmp_path) as domain:
        domain.stop_at(-1, -1)
        record = json.loads((domain.checkpoint / "domain.json").read_text())
        configs = {name: {"cleanup.policy": "compact"} for name in ("grants", "positions")}
        counts = {"control": 1, "grants": 1, "stamps": 4, "positions": 4, "receipts": 4}
        topics = {
            f"unused.{name}": {"num_partitions": count, "configs": configs.get(name, {}) | {"retention.ms": "-1"}}
            for name, count in counts.items()
        }
        with clients.admin(domain.servers) as admin:
            admin.create_topics(topics)
            admin.wait_for_topics(list(topics))
            ids = {each["name"]: str(each["topic_id"]) for each in admin.describe_topics([*topics, *TOPICS])}
        del ids["unused.receipts"]
        domain.fixed["domain"] = "unused"
        (domain.checkpoint / "domain.json").write_text(json.dumps(record | {"fixed": domain.fixed, "topic_ids": ids}))
        settings = domain.settings(domain.servers)
        assert upgrade(settings, settle_s=0.1).batch == 0
        with (
            Sequencer(settings, spark=spark),
            to.Reader(TOPICS, domain="unused", bootstrap_servers=domain.servers) as reader,
        ):
            keys = {event.key for event in take(reader, STAMPED + UNSTAMPED)}
        assert keys == {b"k%d" % number for number in range(STAMPED + UNSTAMPED)}


@pytest.mark.long
@pytest.mark.spark
def test_a_current_domain_only_gets_the_schema_version(spark, tmp_path, monkeypatch):
    domain = StoredDomain(EARLY[-1], tmp_path)
    monkeypatch.setattr(local_reader, "SMALL_BYTES", -1)  # Queries through Spark must see the missing column too.
    assert Auditor(spark.newSession(), str(domain.tables)).query("SELECT count(slice_times) FROM cuts")[1] == [(0,)]
    report = upgrade(domain.settings(), tables=str(domain.tables), spark=spark)
    assert (report.converted, report.tables) == (False, tuple(TABLES))
    assert schema_versions(domain) == {str(VERSION)}
    spark.sql(f"ALTER TABLE delta.`{domain.tables}/events` SET TBLPROPERTIES ('{VERSION_PROPERTY}' = '99')")
    with pytest.raises(to.StateError, match="has schema version 99"):
        LineageTables(spark, str(domain.tables), "shop").open()
