"""Kills the real job, and restarts, kills and suspends services while it is down. Run it with `make outage`.

The services are a bank on PostgreSQL, an export and a relay. After each fault, all must be ready and serve
new events. The same holds after large transactions, a pause in sampling, a retirement and a bad event. Once the job
is back, their results must equal a sequential replay of the stamped order.
"""

import argparse
import json
import shutil
import signal
import time
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import sqlalchemy
from fault_injection import services
from fault_injection.neighbours import Inputs
from fault_injection.participants import stopped
from fault_injection.services import BOUND_S, DOMAIN, NEIGHBOURS, ORDERED, PAYMENTS, TOPICS, Client, Load, Replicas
from harness.bank import BAD_EVENT, Bank
from harness.postgres import postgres_server
from harness.spark_shared import shared_session
from operations.domain import get
from torture import say

import totalorder as to
from totalorder.demo.proof import Proof, audit_tables
from totalorder.demo.sequencer import create_topics, start_sampler, start_sequencer
from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.probe import KafkaProbe
from totalorder.local.broker import LocalBroker, free_port
from totalorder.local.processes import Processes
from totalorder.monitoring.observer import DomainObserver
from totalorder.monitoring.report import status_lines
from totalorder.sinks.runner import Lineage
from totalorder.sinks.settings import LineageSettings

_PARKED = "bank.parked"
_DAY_MS = "86400000"
_FREE_LOCKS = "-cidle_in_transaction_session_timeout%3D10s"
"""As the bank advises. Otherwise a suspended server keeps its row locks, and its successor waits for them."""


def run(logs, *, minutes, kills, rate, payments, batch):
    """Return the figures of a run, or raise at the first failure. The folder `logs` gets the processes' logs."""
    with ExitStack() as stack:
        outage = Outage(stack, logs, batch)
        outage.start(rate, payments)
        outage.inject_faults(60 * minutes, kills)
        outage.recover()
        outage.compare()
        outage.audit()
        return outage.figures


class Outage:
    def __init__(self, stack, logs, batch):
        self.figures = {}
        self._stack, self._logs, self._batch = stack, logs, batch
        self._servers = stack.enter_context(LocalBroker()).bootstrap_servers
        self._inputs = Inputs(self._servers, batch)
        self._where = {"domain": DOMAIN, "bootstrap_servers": self._servers}
        socket_folder = stack.enter_context(postgres_server()).folder
        self._database = f"postgresql+psycopg://test@/postgres?host={socket_folder}&options={_FREE_LOCKS}"
        self._processes = stack.enter_context(Processes("totalorder.demo.worker"))
        stack.callback(self._copy_logs)
        self._observer = stack.enter_context(closing(DomainObserver(KafkaProbe(self._servers, {}), DOMAIN)))

        self._relay_port = free_port()
        self._arguments = {
            "export": [*TOPICS, "--id=export", f"--to={ORDERED}", "--start=earliest"],
            "relay": ["--live", f"--topics={','.join(TOPICS)}", f"--listen={self._relay_port}"],
        }
        self._commands, self._ports, self._clients = {}, {}, {}

    def _copy_logs(self):
        for log in self._processes.folder.glob("*.log"):
            shutil.copy(log, self._logs)

    # --- starting -----------------------------------------------------------------------------------------------------

    def start(self, rate, payments):
        enter = self._stack.enter_context
        create_topics(self._servers, dict.fromkeys((*TOPICS[:-1], *NEIGHBOURS), 2))
        create_topics(self._servers, {_PARKED: 1}, {"cleanup.policy": "compact"})
        create_topics(self._servers, {TOPICS[-1]: 2}, {"cleanup.policy": "compact", "min.compaction.lag.ms": _DAY_MS})
        self._start_job("job")
        self._sampler = start_sampler(self._processes, self._servers, DOMAIN)

        domain = SimpleNamespace(servers=self._servers, domain=DOMAIN, event_topics=PAYMENTS)
        names = {name: name for name in (*PAYMENTS, _PARKED)}
        self._bank = Bank(domain, enter(clients.producer(self._servers)), names, self._logs)
        self._replicas = enter(closing(Replicas(self._bank, self._database)))
        for name in self._arguments:
            self._start_command(name)
        # Nothing is published until both ids are subscribed, because earlier events get no receipts.
        for _ in range(2):
            self._replicas.add()
            self._replicas.servers[-1].request_until_served("/ready", bound_s=BOUND_S)
        self._until("the export and the relay are ready", self._are_ready)

        self._clients["export"] = enter(Client(services.from_export(self._servers)))
        self._clients["relay"] = enter(Client(services.from_relay(self._relay_port)))
        self._load = enter(Load(self._servers, rate, payments))
        self._until("the job stamps the load", lambda: self._observer.observe().frontier.g > rate)
        self._await_service()

    def _start_job(self, name):
        flags = "--trigger-ms=auto", f"--max-events-per-batch={self._batch}"
        self._job = start_sequencer(self._processes, self._servers, DOMAIN, (*TOPICS, *NEIGHBOURS), *flags, name=name)
        self._processes.adopt_children()

    def _start_command(self, name):
        self._ports[name] = free_port()
        common = [f"--domain={DOMAIN}", f"--bootstrap-servers={self._servers}", f"--metrics-port={self._ports[name]}"]
        self._commands[name] = self._processes.start_command(name, name, *self._arguments[name], *common)

    # --- waiting ------------------------------------------------------------------------------------------------------

    def _until(self, what, condition, bound_s=BOUND_S):
        def check():
            for client in self._clients.values():
                client.check()

        self._processes.until(condition, what=f"Waiting until {what}", timeout_s=bound_s, tick=check)

    def _are_ready(self):
        return all(get(port, path)[0] == 200 for port in self._ports.values() for path in ("/healthz", "/readyz"))

    @property
    def _published(self):
        return self._load.sent + self._replicas.reads + self._inputs.own

    def _await_service(self):
        self._load.check()
        self._replicas.await_reads()
        published = self._published
        for name, client in self._clients.items():
            self._until(f"the {name} has {published} events", lambda client=client: len(client.places) >= published)
        self._until("the export and the relay are ready", self._are_ready)

    def _await_status(self, what, condition):
        seen = []

        def holds():
            seen.append(self._observer.status())
            return condition(seen[-1])

        try:
            self._until(what, holds)
        finally:
            say("\n".join(status_lines(seen[-1])) if seen else "")
        return seen[-1]

    # --- the outage ---------------------------------------------------------------------------------------------------

    def inject_faults(self, duration_s, kills):
        """Spread the faults over the outage. It lasts longer if they need more time."""
        kill = ("kill the active server", self._kill_active)
        faults = [
            ("commit more than a batch in another topic", self._inputs.commit_in_another_topic),
            ("retire another topic", self._inputs.retire_another_topic),
            ("suspend the sampler for more than a batch", self._suspend_sampler),
            ("commit one event in a compacted topic", self._inputs.commit_in_a_compacted_topic),
            ("commit 30 MB", self._inputs.commit_30_mb),
            ("publish a bad payment", self._publish_bad_event),
            ("deploy the bank", self._deploy),
            *[kill] * (kills // 2),
            ("restart the export", partial(self._restart, "export")),
            ("suspend the active server", self._suspend_active),
            *[kill] * (kills - kills // 2),
            ("kill the export", partial(self._kill, "export")),
            ("restart the relay", partial(self._restart, "relay")),
        ]
        self._processes.crash(self._job)
        start = time.monotonic()
        for number, (name, fault) in enumerate(faults, 1):
            due = start + duration_s * number / len(faults)
            self._until("the next fault is due", lambda due=due: time.monotonic() >= due, duration_s + BOUND_S)
            injected = time.monotonic()
            fault()
            self._await_service()
            say(f"at {injected - start:.0f} s, {name}: all serve after {time.monotonic() - injected:.1f} s")

        status = self._await_status("status sees the outage", lambda status: status.delivery.state == "live_only")
        problems = sorted(problem.kind for problem in status.problems)
        assert (problems, status.delivery.waiting) == (["events_parked", "job_down"], ()), problems
        self.figures |= {"outage_s": round(time.monotonic() - start), "unstamped_events": status.job.lag_events}

    def _suspend_sampler(self):
        with stopped([self._sampler.pid]):
            self._inputs.publish_more_than_a_batch()

    def _publish_bad_event(self):
        self._bank.producer.send(PAYMENTS[0], BAD_EVENT).get(BOUND_S)
        self._inputs.own += 1
        self._until("the bank has parked it", self._bank.parked)

    def _deploy(self):
        for old in list(self._replicas.servers):
            self._replicas.add()
            self._replicas.await_reads()
            self._replicas.remove(old, signal.SIGTERM)

    def _kill_active(self):
        self._replicas.remove(self._replicas.active(), signal.SIGKILL)
        self._replicas.add()

    def _suspend_active(self):
        server = self._replicas.active()
        with stopped([server.process.pid]):
            self._replicas.await_reads(without=server)

    def _restart(self, name):
        self._stop(self._commands[name])
        self._start_command(name)

    def _kill(self, name):
        self._processes.crash(self._commands[name])
        self._start_command(name)

    def _stop(self, process):
        process.terminate()
        self._processes.dismiss([process], timeout_s=BOUND_S)

    # --- afterwards ---------------------------------------------------------------------------------------------------

    def recover(self):
        """Start the job under load, wait until it has confirmed everything, and stop all services."""

        def is_confirmed(status):
            is_only_parked = [problem.kind for problem in status.problems] == ["events_parked"]  # the bad payment
            return is_only_parked and all(each.lag_events == 0 for each in (status.job, *status.subscriptions))

        start = time.monotonic()
        self._start_job("job-again")
        self._await_service()
        self._load.stop()
        self._await_status("every event is stamped and confirmed", is_confirmed)
        self.figures["recovery_s"] = round(time.monotonic() - start)

        self._await_service()
        self._await_status("the last events are confirmed", is_confirmed)
        for name, client in self._clients.items():
            client.stop()
            self.figures[f"longest_{name}_pause_s"] = round(client.longest_pause_s, 1)
        for server in sorted(self._replicas.servers, key=lambda server: server is self._replicas.active()):
            self._replicas.remove(server, signal.SIGTERM)
        for process in (*self._commands.values(), self._job):
            self._stop(process)

    def compare(self):
        with to.Reader(TOPICS, until="end", **self._where) as reader:
            order = list(map(services.place_of, reader))
        assert len(order) == self._published
        assert sorted(self._inputs.chain, key=order.index) == self._inputs.chain, "an effect precedes its cause"
        for name, client in self._clients.items():
            assert client.places == order, f"the {name} differs from the stamped order"

        balances, statuses = self._bank.replay()
        with sqlalchemy.create_engine(self._database, poolclass=sqlalchemy.NullPool).connect() as connection:
            assert dict(connection.exec_driver_sql("SELECT name, balance FROM accounts").all()) == balances
            assert dict(connection.exec_driver_sql("SELECT id, status FROM payments").all()) == statuses
        assert set(statuses.values()) == {"accepted", "rejected"}
        assert [record.value for record in self._bank.parked()] == [BAD_EVENT]
        self.figures |= {"events": len(order), "payments": len(statuses)}

    def audit(self):
        spark = shared_session()
        settings = LineageSettings(tables=str(self._processes.folder / "lineage"), keys=True, **self._where)
        with Lineage(settings, until_caught_up=True, spark=spark) as lineage:
            assert lineage.wait(3 * BOUND_S)
        audits = audit_tables(settings.root, spark.newSession)
        proof = Proof(events=lineage.written.events, deliveries=lineage.written.deliveries, audits=tuple(audits))
        assert not proof.violated, proof.violated
        assert proof.events == self.figures["events"] + self._inputs.foreign
        assert proof.deliveries >= self.figures["events"] + self.figures["payments"], "receipts are missing"
        self.figures["audits"] = sum(audit.verdict == "holds" for audit in proof.audits)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=15, help="how long the job is down")
    parser.add_argument("--kills", type=int, default=10, help="how often the bank's active server is killed")
    parser.add_argument("--rate", type=int, default=500, help="events per second, which the export and the relay read")
    parser.add_argument("--payments", type=int, default=20, help="how many of those the bank applies")
    parser.add_argument("--batch", type=int, default=100_000, help="max_events_per_batch, which the bursts exceed")
    parser.add_argument("--logs", type=Path, default=Path("build/outage"), help="the folder for the processes' logs")
    given = parser.parse_args()
    given.logs.mkdir(parents=True, exist_ok=True)
    say(json.dumps(run(**vars(given)), indent=2))


if __name__ == "__main__":
    main()
