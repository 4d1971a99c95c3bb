"""Runs the commands of docs/operations/regions.md on three brokers and PostgreSQL. The jobs are threads."""

import json
import os
import re
import shlex
import subprocess
import sysconfig
from contextlib import ExitStack, closing, suppress
from http.client import HTTPException
from pathlib import Path

import psycopg
import pytest
from harness import postgres
from harness.bank import BAD_EVENT, BANK, BOUND_S, Uvicorn
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import ShopSequencer
from waiting import wait_until

from totalorder.kafka.kafka_python import clients
from totalorder.local.broker import LocalBroker

ROOT = Path(__file__).parents[2]
TOPICS = ["deposits", "transfers"]
WITH_INITIAL = """
import functools, os, totalorder
totalorder.Service = functools.partial(totalorder.Service, initial=os.environ["INITIAL"])
"""
"""The page tells the reader to add this argument."""


def commands_in(text):
    return re.findall(r"^ {4,}(?:\$ )?((?:totalorder|pg_dump|psql|EXPORT|INITIAL=|DOMAIN=).*)", text, re.MULTILINE)


class Page:
    def __init__(self):
        text = (ROOT / "docs/operations/regions.md").read_text(encoding="utf-8")
        introduction, *sections = re.split(r"^## ", re.sub(r"\\\n +", "", text), flags=re.MULTILINE)
        self.export, self.service = commands_in(introduction)
        self.sections = {section.partition("\n")[0]: section for section in sections}

    def steps(self, title):
        """Return the commands of each numbered step."""
        return [commands_in(step) for step in re.split(r"^\d\. ", self.sections[title], flags=re.MULTILINE)[1:]]


class Job(ThreadSequencer):
    add = ShopSequencer.add


class Operator(ExitStack):
    """Runs the page's commands with local addresses, and does by hand what the page says in words."""

    def __init__(self, folder):
        super().__init__()
        self.page, self._folder = Page(), folder
        self._brokers, self.jobs, self._exports, self.banks = {}, {}, {}, {}
        try:
            self._server = self.enter_context(postgres.postgres())
        except postgres.NotFound as missing:
            pytest.skip(str(missing))
        path = f"{sysconfig.get_path('scripts')}:{postgres._programs()}:{os.environ['PATH']}"
        self._where = {"cwd": folder, "env": os.environ | {"PATH": path}}

    def _local(self, command):
        command = re.sub(r"kafka\.(\w+)\.example:9092", lambda at: self._brokers[at[1]].bootstrap_servers, command)
        return re.sub(r"bank@db\.(\w+)\.example/bank", rf"test@/\1?host={self._server}", command)

    def run(self, commands, region="eu", *, written_for=None):
        """Run commands in a region. `written_for` is the region that they name in its place."""
        for written in commands:
            command = moved(written, written_for or region, region)
            if command.endswith(" SERVICE"):
                self.start_bank(region, initial=command.split()[0].removeprefix("INITIAL="))
                continue

            is_lasting = command.startswith("EXPORT") and not re.search("--catch-up-from|--verify", command)
            command = self._local(command.replace("EXPORT", moved(self.page.export, "eu", region)))
            if is_lasting:
                self._start_export(region, command)
            else:
                subprocess.run(["bash", "-o", "pipefail", "-c", command], check=True, timeout=BOUND_S, **self._where)

    def rent(self, region):
        """Start a region's broker, and create its empty database."""
        self._brokers[region] = self.enter_context(LocalBroker(heap_mb=256))
        with psycopg.connect(host=str(self._server), user="test", dbname="postgres", autocommit=True) as connection:
            connection.execute(f"CREATE DATABASE {region}")

    def start_job(self, region, topics):
        job = self.jobs[region] = Job(self._brokers[region].bootstrap_servers, f"bank-{region}", topics, partitions=1)
        job.publishes_cuts = True
        self.enter_context(job).wait_for_slice_log()

        lines = ['name = "bank"']
        for rank, (name, one) in enumerate(self.jobs.items()):
            lines += [f"[sites.{name}]", f"rank = {rank}", f'domain = "{one.domain}"']
            lines.append(f'bootstrap_servers = "{one.servers}"')
        (self._folder / "sites.toml").write_text("\n".join(lines))

    def prepare(self, region, topics=(*TOPICS, "bank.ordered")):
        self.rent(region)
        for commands in self.page.steps("Prepare a region"):
            self.run(commands, region, written_for="us")
        self.start_job(region, topics)

    def _start_export(self, region, command):
        log = self._folder / f"export-{region}.log"
        with log.open("wb") as output:
            process = subprocess.Popen(shlex.split(command), stdout=output, stderr=output, **self._where)
        self._exports[region] = process
        self.callback(lambda: (process.kill(), process.wait()))

        def is_exporting():
            assert process.poll() is None, log.read_text()
            return "exporting to" in log.read_text()

        wait_until(is_exporting, f"the export of {region} runs", bound_s=BOUND_S)

    def restart_export(self, region):
        self._exports[region].terminate()
        assert self._exports[region].wait(BOUND_S) == 0
        self.run(["EXPORT"], region)

    def start_bank(self, region, *, is_regional=True, initial="complete"):
        words = self._local(moved(self.page.service, "eu", region)).split()
        settings = dict(word.split("=", 1) for word in words if "=" in word)
        if is_regional:
            settings["SUBSCRIBER_ID"] = f"ledger.{settings['REPLICA']}"  # for the bank that calls `run`
        else:
            settings = {name: settings[name] for name in ("DOMAIN", "KAFKA_SERVERS", "DATABASE_URL")}
        self.banks[region] = Uvicorn(self._folder, 1, settings | {"INITIAL": initial})
        self.callback(self.banks[region].kill)

    def stop_bank(self, region):
        self.banks[region].process.terminate()
        self.banks[region].process.wait(BOUND_S)

    def wait_for(self, region, path, holds):
        bank = self.banks[region]

        def is_served():
            assert bank.process.poll() is None, bank.log.read_text()
            with suppress(ConnectionError, HTTPException):
                status, body = bank.request(path)
                return status == 200 and holds(body)
            return False

        wait_until(is_served, f"{region} serves {path}. See {bank.log}", bound_s=BOUND_S)

    def deposit(self, region, amount):
        """Publish a bad event and a deposit. A bank that parks gets past them only with its dead-letter topic."""
        payment = {"id": f"d{amount}", "target": "ann", "amount": amount}
        with closing(clients.producer(self._brokers[region].bootstrap_servers)) as producer:
            for value in (BAD_EVENT, json.dumps(payment).encode()):
                producer.send("deposits", value, partition=0).get(BOUND_S)

    def expect(self, balance):
        for region in self.banks:
            self.wait_for(region, "/accounts/ann", lambda account: account["balance"] == balance)

    def wait_for_no_marks(self, region):
        query = "SELECT 1 FROM totalorder_marks WHERE mark LIKE 'done/%'"
        with (
            psycopg.connect(host=str(self._server), user="test", dbname=region, autocommit=True) as connection,
            suppress(psycopg.errors.UndefinedTable),
        ):
            wait_until(lambda: not connection.execute(query).fetchone(), f"{region} has no marks", bound_s=BOUND_S)


def moved(command, old, new):
    return re.sub(rf"\b{old}\b", new, command)


def grow_from_one_domain(operator):
    create, join, stop, copy, export, serve, rejoin, end = operator.page.steps("Grow from one domain")
    operator.prepare("us")
    operator.run(create)
    operator.jobs["eu"].add("bank.ordered")
    operator.run(join)
    operator.deposit("us", 10)

    operator.wait_for_no_marks("eu")
    operator.run(stop)
    operator.stop_bank("eu")
    operator.deposit("eu", 100)
    operator.run(copy)

    for region in ("eu", "us"):
        operator.run(export + serve, region, written_for="eu")
    operator.run(rejoin + end)


def add_a_region(operator):
    prepare, join, restart, copy, fill, serve, rejoin = operator.page.steps("Add a region")
    operator.prepare("ap")
    operator.run(prepare + join + restart)
    operator.deposit("ap", 1_000)
    for region in ("eu", "us"):
        operator.restart_export(region)

    operator.wait_for_no_marks("eu")
    operator.run(copy)
    operator.deposit("us", 10_000)
    operator.run(fill + serve + rejoin, "ap")


@pytest.mark.long
@pytest.mark.broker
@pytest.mark.timeout(900)
@pytest.mark.parametrize("bank", [ROOT / "docs/cookbook/bank.py", BANK], ids=["cookbook", "parking"])
def test_a_bank_grows_to_three_regions_by_the_pages_commands(tmp_path, bank):
    (tmp_path / "bank.py").write_text(WITH_INITIAL + bank.read_text(encoding="utf-8"), encoding="utf-8")
    with Operator(tmp_path) as operator:
        operator.rent("eu")
        servers = "-b kafka.eu.example:9092"
        operator.run([f"totalorder topics --create deposits --create transfers {servers}"])
        operator.run([f"totalorder parked create bank.parked {servers}"])
        operator.start_job("eu", TOPICS)
        operator.start_bank("eu", is_regional=False)
        operator.deposit("eu", 1)
        operator.expect(1)

        grow_from_one_domain(operator)
        operator.expect(111)
        add_a_region(operator)
        operator.expect(11_111)
        operator.run(commands_in(operator.page.sections["Compare two regions"]), "ap")


def test_a_new_region_gets_its_dead_letter_topic():
    page = Page()
    assert any("parked create" in command for step in page.steps("Prepare a region") for command in step)
    for title in ("Grow from one domain", "Add a region"):
        assert "(#prepare-a-region)" in page.sections[title]
