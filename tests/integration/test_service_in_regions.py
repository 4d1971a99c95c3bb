"""A Service in two regions, each with a real broker. The jobs and the exports are threads."""

import asyncio
import runpy
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from datetime import timedelta
from uuid import uuid4

import pytest
from fastapi.testclient import TestClient
from harness.bank import BOUND_S, COOKBOOK_BANK
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import Running
from services import running as ledger
from services.databases import sql
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column
from waiting import LONG_PAUSE_S, wait_until

import totalorder as to
from totalorder.cli.app import main
from totalorder.demo.sequencer import create_topics
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.local.broker import LocalBroker

pytestmark = pytest.mark.broker
REGIONS = ("eu", "us")
TOPICS = ("deposits", "transfers", "bank.ordered", "bookings", "events", "tally.ordered", "tally.out")


@pytest.fixture(scope="module")
def federation(tmp_path_factory):
    """The file of a federation. It has two brokers, because a service's topics have the same names everywhere."""
    lines = ['name = "bank"']
    with ExitStack() as stack:
        for rank, region in enumerate(REGIONS):
            servers = stack.enter_context(LocalBroker(heap_mb=256)).bootstrap_servers
            create_topics(servers, dict.fromkeys(TOPICS, 1))
            job = ThreadSequencer(servers, f"bank-{region}", TOPICS, partitions=1)
            job.publishes_cuts = True
            stack.enter_context(job).wait_for_slice_log()
            lines += [f"[sites.{region}]", f"{rank = }", f'domain = "{job.domain}"', f'bootstrap_servers = "{servers}"']

        path = tmp_path_factory.mktemp("federation") / "sites.toml"
        path.write_text("\n".join(lines))
        with pytest.raises(SystemExit) as end:
            main(["sites", "join", f"--federation={path}", f"--timeout={BOUND_S}"])
        assert end.value.code == 0
        yield str(path)


@contextmanager
def exporting(site, federation, export_id, topics, to_topic):
    where = {"federation": federation, "home": site.name, "bootstrap_servers": site.bootstrap_servers}
    settings = ExportSettings(id=export_id, topics=topics, to=to_topic, start_timeout_s=BOUND_S, **where)
    running = Running(Export(settings, "earliest"))
    try:
        yield
    finally:
        running.export.stop()
        running.join()


class Banks(ExitStack):
    """Runs an export and the cookbook's bank in each region. `clients` has an HTTP client for each."""

    def __init__(self, federation, folder):
        super().__init__()
        self._sites = to.Federation.load(federation)
        self._folder = folder
        self._workers = {}
        self.clients = {}
        self.locks = {region: threading.Lock() for region in REGIONS}
        """Held during a request, so that a deploy drains a worker before it stops it."""

        for site in self._sites.sites:
            self.enter_context(exporting(site, federation, f"bank-{site.name}", TOPICS[:2], "bank.ordered"))
            self.deploy(site.name, COOKBOOK_BANK)

    def deploy(self, region, program):
        """Start a worker, and stop the region's earlier one once it is ready."""
        site = self._sites.site(region)
        environment = {
            "DOMAIN": site.domain,
            "KAFKA_SERVERS": site.bootstrap_servers,
            "DATABASE_URL": f"sqlite:///{self._folder}/{region}.db",
            "REPLICA": region,
            "EXPORT": f"bank-{region}",
            "TOPICS": "bank.ordered",
        }
        with pytest.MonkeyPatch.context() as patch:
            for name, value in environment.items():
                patch.setenv(name, value)
            app = runpy.run_path(str(program))["app"]

        old, self._workers[region] = self._workers.get(region), self.enter_context(ExitStack())
        client = self._workers[region].enter_context(TestClient(app))
        if old is not None:
            wait_until(lambda: client.get("/ready").is_success, f"{region} is ready", bound_s=BOUND_S)
        with self.locks[region]:
            self.clients[region] = client
        if old is not None:
            old.close()


def deploy_under_load(banks, program):
    """Return the number of deposits, each of which has succeeded."""
    is_over, done = threading.Event(), []

    def load(region):
        while not is_over.wait(0.01):
            with banks.locks[region]:
                response = banks.clients[region].post(
                    "/deposits", json={"id": uuid4().hex, "target": "cy", "amount": 1}
                )
            response.raise_for_status()
            done.append(region)

    def await_deposits():
        before = len(done)
        wait_until(lambda: min(map(done[before:].count, REGIONS)) >= 10, "both regions serve", bound_s=BOUND_S)

    with ThreadPoolExecutor() as pool:
        loads = [pool.submit(load, region) for region in REGIONS]
        try:
            for region in REGIONS:
                await_deposits()
                banks.deploy(region, program)
            await_deposits()
        finally:
            is_over.set()
            for each in loads:
                each.result()
    return len(done)


def test_the_bank_runs_in_two_regions_with_only_other_settings_and_is_deployed_there(federation, tmp_path, monkeypatch):
    monkeypatch.setitem(to.Service.submit.__kwdefaults__, "timeout_s", BOUND_S)  # a busy machine exceeds the default

    def transfer(client, name, amount):
        return client.post("/transfers", json={"id": name, "source": "ann", "target": "bob", "amount": amount})

    with Banks(federation, tmp_path) as banks:
        eu, us = banks.clients.values()
        assert transfer(eu, "early", 7).json() == {"id": "early", "status": "rejected"}
        for client in (us, eu):
            response = client.post("/deposits", json={"id": "salary", "target": "ann", "amount": 10})
            assert response.json() == {"id": "salary", "status": "accepted"}

        # Ann could pay now, so only the stored result explains this response.
        assert transfer(us, "early", 7).json() == {"id": "early", "status": "rejected"}
        assert transfer(us, "early", 8).status_code == 409

        with ThreadPoolExecutor() as pool:
            results = [response.json() for response in pool.map(transfer, (eu, us), REGIONS, (7, 7))]
        assert sorted(result["status"] for result in results) == ["accepted", "rejected"]
        for client in (eu, us):
            assert [client.get(f"/payments/{name}").json() for name in REGIONS] == results
            assert [client.get(f"/accounts/{name}").json()["balance"] for name in ("ann", "bob")] == [3, 7]

        # The next release has another checksum, and also takes larger amounts.
        program = tmp_path / "bank.py"
        program.write_text(COOKBOOK_BANK.read_text().replace("lt=10**9", "lt=10**12"))
        total = deploy_under_load(banks, program) + 10**10
        assert banks.clients["us"].post("/deposits", json={"id": "large", "target": "cy", "amount": 10**10}).is_success
        assert [client.get("/accounts/cy").json()["balance"] for client in banks.clients.values()] == [total, total]


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Seat(Base):
    __tablename__ = "seats"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    guest: Mapped[str]
    site: Mapped[str]


def book(guest: str, state: to.State) -> int:
    return state.add(Seat(state.next_id(), guest, state.event.site)).number


@pytest.mark.long
def test_a_service_reads_a_federation_and_publishes_to_its_home(federation, tmp_path):
    def replica_in(region):
        where = {"federation": federation, "home": region, "database": f"sqlite:///{tmp_path}/{region}.db"}
        with pytest.raises(to.SettingsError, match=r"A seal could undo.*wait_for_peer=False"):
            to.Service("seats", models=Base, replica=region, **where)
        service = to.Service("seats", models=Base, create_tables=True, replica=region, wait_for_peer=False, **where)
        service.on("bookings")(book)
        return service

    def submit(service, guest):
        return service.submit("bookings", guest, id=guest, timeout_s=BOUND_S)

    async def serve(eu, us):
        async with eu.lifespan(), us.lifespan():
            assert await submit(us, "ann") == 1
            assert await submit(eu, "ann") == 1
            bob, cy = await asyncio.gather(submit(eu, "bob"), submit(us, "cy"))
            assert {bob, cy} == {2, 3}

            seats = [Seat(1, "ann", "us"), Seat(bob, "bob", "eu"), Seat(cy, "cy", "us")]
            for service in (eu, us):
                assert [await service.get(Seat, seat.number) for seat in seats] == seats
                assert await service.get(Seat, 4) is None

    asyncio.run(serve(*map(replica_in, REGIONS)))


@pytest.mark.long
def test_regions_share_timers_and_outputs_and_are_compared_and_switched(federation, tmp_path, capsys):
    """Each region has a replica that reads its export. A third one subscribes to the federation."""

    sites = to.Federation.load(federation).sites

    def deposit(payment: dict, state):
        state.set_timer("receipt", ledger.deposit(payment, state), timedelta(milliseconds=100))

    def outputs(site):
        with closing(TopicInspector(site.bootstrap_servers, {})) as inspector:
            (records,) = inspector.read("tally.out", {0: inspector.ranges("tally.out", 1)[0]})
            return [record.value for record in records]

    def start(replica, **where):
        options = {"models": ledger.Base, "create_tables": True, "rules": 2}
        options |= {"outputs": ["tally.out"], "output_site": sites[0]}
        service = to.Service(
            "tally", database=f"sqlite:///{tmp_path}/{replica}.db", replica=replica, **options, **where
        )
        service.on("events")(deposit)
        service.on_timer("receipt")(lambda balance, state: state.publish("tally.out", balance))
        return stack.enter_context(ledger.running(service))

    def start_region(site):
        servers, export_id = site.bootstrap_servers, f"tally-{site.name}"
        stack.enter_context(exporting(site, federation, export_id, ("events",), "tally.ordered"))
        return start(
            site.name, domain=site.domain, bootstrap_servers=servers, export=export_id, topics=["tally.ordered"]
        )

    def command(verb, *flags):
        with pytest.raises(SystemExit) as end:
            main(["service", verb, "tally", f"--federation={federation}", *flags])
        return end.value.code, "".join(capsys.readouterr())

    with ExitStack() as stack:
        services = [start_region(site) for site in sites]
        services.append(start("direct", federation=federation, home="us", wait_for_peer=False))
        wait_until(lambda: all(service.ready for service in services), "the replicas run", bound_s=BOUND_S)
        for service in services:
            asyncio.run(service.submit("events", {"to": "ann", "amount": 1}, timeout_s=BOUND_S))
        wait_until(lambda: len(outputs(sites[0])) >= 3, "the timers publish", bound_s=BOUND_S, pause_s=LONG_PAUSE_S)

        code, output = command("switch", "--to=2", "--home=us")
        assert code == 0
        assert "The rules 2 are in force on tally.direct, tally.eu, tally.us." in output
        assert command("compare")[0] == 0

        sql(f"sqlite:///{tmp_path}/us.db", "UPDATE accounts SET balance = 4")
        code, output = command("compare")
        assert code == 1
        assert "accounts (name=ann): tally.direct = tally.eu ≠ tally.us" in output
        assert "Wrong topic" in command("compare", "--topic=tally.ordered")[1]
    assert list(map(outputs, sites)) == [[b"1", b"2", b"3"], []]
