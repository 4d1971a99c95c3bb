"""A Service with outputs in two regions, one of which is lost. Each has a real broker, and its job is a thread."""

import asyncio
from contextlib import ExitStack, closing

import pytest
from harness.bank import BOUND_S
from harness.thread_sequencer import ThreadSequencer
from ordered_topics.shop import Running
from services import running as ledger
from waiting import LONG_PAUSE_S, wait_until

import totalorder as to
from totalorder.cli.app import main
from totalorder.demo.sequencer import create_topics
from totalorder.demo.sites.proxy import Delay, DelayingProxy
from totalorder.export.loop import Export
from totalorder.export.settings import ExportSettings
from totalorder.kafka.producing.inspector import TopicInspector
from totalorder.local.broker import LocalBroker

pytestmark = [pytest.mark.broker, pytest.mark.slow]
TOPICS = ("events", "ordered")


def deposit(payment: dict, state) -> int:
    balance = ledger.deposit(payment, state)
    state.publish("out", [payment["amount"], balance])
    return balance


class Regions(ExitStack):
    """Each region reaches the other through a link with this one-way delay. The outputs go to `eu`."""

    def __init__(self, folder, delay_ms=0):
        super().__init__()
        self._folder = folder
        self.servers, self.links, self.exports, self.services = {}, {}, {}, {}

        for name in ("eu", "us"):
            broker = self.enter_context(LocalBroker(heap_mb=256))
            self.servers[name] = broker.bootstrap_servers
            self.links[name] = self.enter_context(closing(DelayingProxy(broker.port, Delay(delay_ms, 0))))
            create_topics(broker.bootstrap_servers, dict.fromkeys((*TOPICS, "out"), 1))
            job = ThreadSequencer(broker.bootstrap_servers, f"bank-{name}", TOPICS, partitions=1)
            self.enter_context(job).wait_for_slice_log()

        for home in self.servers:
            lines = ['name = "bank"']
            for rank, name in enumerate(self.servers):
                servers = self.servers[name] if name == home else self.links[name].bootstrap_servers
                lines += [f"[sites.{name}]", f"{rank = }", f'domain = "bank-{name}"']
                lines.append(f'bootstrap_servers = "{servers}"')
            self._file(home).write_text("\n".join(lines))
        self.sites("join", f"--timeout={BOUND_S}")

    def _file(self, home):
        return self._folder / f"{home}.toml"

    def sites(self, *words):
        with pytest.raises(SystemExit) as end:
            main(["sites", *words, f"--federation={self._file('eu')}"])
        assert not end.value.code

    def start_export(self, home):
        where = {"federation": str(self._file(home)), "home": home, "bootstrap_servers": self.servers[home]}
        where |= {"id": f"export-{home}", "standby": True, "start_timeout_s": BOUND_S}
        settings = ExportSettings(topics=("events",), to="ordered", **where)
        running = self.exports[home] = Running(Export(settings, "earliest"))
        self.callback(running.join)
        self.callback(running.export.stop)

    def stop_export(self, home):
        self.exports[home].export.stop()
        self.exports[home].join()

    def start_service(self, home, replica=None, **options):
        replica = replica or home
        options |= {"domain": f"bank-{home}", "bootstrap_servers": self.servers[home], "replica": replica}
        options |= {"export": f"export-{home}", "topics": ["ordered"], "models": ledger.Base, "create_tables": True}
        options |= {"outputs": ["out"], "output_site": to.Federation.load(self._file(home)).site("eu")}
        service = to.Service("ledger", database=f"sqlite:///{self._folder}/{replica}.db", **options)
        service.on("events")(deposit)
        self.services[replica] = self.enter_context(ledger.running(service))
        wait_until(lambda: service.ready, f"{replica} is ready", bound_s=BOUND_S)

    def pay(self, replica, amount, timeout_s=BOUND_S):
        payment = {"to": "ann", "amount": amount}
        return asyncio.run(self.services[replica].submit("events", payment, id=str(amount), timeout_s=timeout_s))

    def outputs(self):
        with closing(TopicInspector(self.servers["eu"], {})) as inspector:
            (records,) = inspector.read("out", {0: inspector.ranges("out", 1)[0]})
            return [record.value.decode() for record in records]


@pytest.mark.long
def test_a_seal_undoes_no_result_no_read_and_no_output(tmp_path, caplog):
    with Regions(tmp_path) as regions:
        for start in (regions.start_export, regions.start_service):
            start("eu")
            start("us")
        us = regions.services["us"]
        assert [regions.pay("eu", 1), regions.pay("us", 2)] == [1, 3]

        # A payment waits for the other region's export, and so do its repeat and all reads.
        regions.stop_export("eu")
        with pytest.raises(to.OutcomeUnknown):
            regions.pay("us", 10, timeout_s=1)
        wait_until(lambda: ledger.is_held(caplog, "another region to export it to eu/ordered"), "us is held")
        with pytest.raises(to.OutcomeUnknown, match="eu/ordered"):
            regions.pay("us", 10, timeout_s=0.3)
        for read in (us.result("10", timeout_s=0.3), us.get(ledger.Account, "ann", timeout_s=0.3)):
            with pytest.raises(to.SyncTimeout):
                asyncio.run(read)
        regions.start_export("eu")
        assert regions.pay("us", 10) == 13

        # The link fails in one direction, so `us` could still apply its events and publish their outputs in `eu`.
        regions.links["us"].cut()
        with pytest.raises(to.OutcomeUnknown):
            regions.pay("us", 100, timeout_s=5)
        us.stop()
        regions.stop_export("us")

        # The survivor has no peer to wait for.
        regions.sites("seal", "us", "--timeout=3")
        assert regions.pay("eu", 1_000) == 1_013
        wait_until(lambda: len(regions.outputs()) >= 4, "eu publishes", bound_s=BOUND_S, pause_s=LONG_PAUSE_S)
        assert regions.outputs() == ["[1,1]", "[2,3]", "[10,13]", "[1000,1013]"]
