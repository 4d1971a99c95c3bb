"""Measures the payments per second of handler_bank.py in one uvicorn worker on PostgreSQL."""

import asyncio
import json
import random
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from importlib.util import find_spec
from itertools import count, islice
from typing import Any

import aiohttp

import totalorder as to
from totalorder.bench.harness.deployment import Deployment
from totalorder.bench.harness.load import fast_producer, flush
from totalorder.bench.harness.outcome import progress
from totalorder.bench.harness.topics import create_topics
from totalorder.bench.services.plan import Figures, Measured, Row, ServicesPlan
from totalorder.bench.services.stores import Stores, database_of
from totalorder.bench.services.transfers import ACCOUNTS
from totalorder.common.extras import missing_extra
from totalorder.errors import Error
from totalorder.local.broker import HOST, free_port

DOMAIN, TOPICS = "bank", ("deposits", "transfers")
_APPLICATION = "totalorder.bench.services.handler_bank:app"
_CLIENTS = 64
_BURST_PER_S = 400
"""A burst has this many payments for each second of a trial."""
_FUNDED = ACCOUNTS // 10
_TIMEOUT_S, _RETRY_S = 600.0, 0.1
Payment = dict[str, Any]


def check_available() -> None:
    """Raises EnvironmentProblem unless the bank's packages are installed."""
    if not all(map(find_spec, ("fastapi", "uvicorn"))):
        raise missing_extra("bench", "The part bank")


def measure(deployment: Deployment, stores: Stores, plan: ServicesPlan, rows: Sequence[Row]) -> Iterator[Measured]:
    """Runs all trials on one server, and then compares its tables with a replay."""
    progress("Starting the bank")
    create_topics(deployment.servers, ["bank.parked"], cleanup_policy="compact")
    url, port = stores.create_database(), free_port()
    command = ("-m", "uvicorn", _APPLICATION, "--host", HOST, "--port", port, "--no-access-log")
    environment = {"DATABASE_URL": url, "KAFKA_SERVERS": deployment.servers, "SUBSCRIBER_ID": "ledger"}
    server = deployment.processes.start_program("bank", sys.executable, *command, environment=environment)
    found = asyncio.run(_Clients(deployment, f"http://{HOST}:{port}").trials(plan, rows))
    deployment.processes.crash(server)

    deployment.wait_until_stamped()
    with to.Reader(
        TOPICS, domain=DOMAIN, bootstrap_servers=deployment.servers, start="earliest", until="end"
    ) as reader:
        expected = replay(json.loads(event.value or b"") for event in reader)
    queries = ("SELECT name, balance FROM accounts", "SELECT id, status FROM payments")
    if tuple(dict(stores.postgres.sql(database_of(url), query)) for query in queries) != expected:
        raise Error("The bank's tables differ from a replay", remedy="Please report this as a bug")
    for row in rows:
        yield row, {"this": found[row.name]}


def replay(payments: Iterable[Mapping[str, Any]]) -> tuple[dict[str, int], dict[str, str]]:
    """Returns the balances and each payment's status after applying the payments one at a time."""
    balances, statuses = Counter[str](), dict[str, str]()
    for payment in payments:
        source, amount = payment.get("source"), payment["amount"]
        if payment["id"] in statuses:
            continue
        if source is not None and balances[source] < amount:
            statuses[payment["id"]] = "rejected"
            continue

        statuses[payment["id"]] = "accepted"
        balances[payment["target"]] += amount
        if source is not None:
            balances[source] -= amount
    return dict(balances), statuses


class _Clients:
    """Makes transfers between accounts that have money, so that nearly all are accepted."""

    def __init__(self, deployment: Deployment, url: str) -> None:
        self._url, self._check = url, deployment.processes.check
        self._producer = fast_producer(deployment.servers)
        self._transfers = self._new_transfers()

    @staticmethod
    def _new_transfers() -> Iterator[Payment]:
        rng = random.Random(1)
        for number in count():
            source, target = (f"account{account}" for account in rng.sample(range(_FUNDED), 2))
            yield {"id": f"transfer{number}", "source": source, "target": target, "amount": rng.randint(1, 100)}

    async def trials(self, plan: ServicesPlan, rows: Sequence[Row]) -> dict[str, list[Figures]]:
        """Returns the trials of each row."""
        found: dict[str, list[Figures]] = {row.name: [] for row in rows}
        async with aiohttp.ClientSession(self._url) as self._session:
            await self._request("/ready")
            deposits = [{"id": f"deposit{at}", "target": f"account{at}", "amount": 1_000} for at in range(_FUNDED)]
            await self._burst("deposits", deposits)

            for row in [*rows] * plan.trials:
                if row.name == "bank-http":
                    figures = await self._serve(plan.seconds)
                else:
                    burst = islice(self._transfers, round(_BURST_PER_S * plan.seconds))
                    figures = await self._burst("transfers", list(burst))
                progress(f"  {row.name}: {figures['events_per_s']:,.0f} payments/s")
                found[row.name].append(figures)
        return found

    async def _serve(self, seconds: float) -> Figures:
        """Each client waits for the outcome of one transfer before it posts the next."""
        began, latencies = time.monotonic(), list[float]()

        async def pay() -> None:
            while (sent := time.monotonic()) < began + seconds:
                await self._request("/transfers", next(self._transfers))
                latencies.append(time.monotonic() - sent)

        await asyncio.gather(*(pay() for _ in range(_CLIENTS)))
        rate = len(latencies) / (time.monotonic() - began)
        return {"events_per_s": rate, "p50_ms": sorted(latencies)[len(latencies) // 2] * 1_000}

    async def _burst(self, topic: str, payments: Sequence[Payment]) -> Figures:
        """Publishes straight to Kafka, and waits until a request sees the last payment."""
        self._producer.list_topics(topic, _TIMEOUT_S)
        began = time.monotonic()
        for payment in payments:
            self._producer.produce(topic, json.dumps(payment).encode())
        flush(self._producer)
        await self._request(f"/payments/{payments[-1]['id']}")
        return {"events_per_s": len(payments) / (time.monotonic() - began)}

    async def _request(self, path: str, body: Payment | None = None) -> None:
        """Repeats a request while the bank is unavailable."""
        deadline = time.monotonic() + _TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                async with self._session.request("GET" if body is None else "POST", path, json=body) as response:
                    status = response.status
                    await response.read()
            except aiohttp.ClientConnectionError:
                status = 503
            if status == 200:
                return
            if status != 503:
                raise Error(f"The bank responded to {path} with {status}", remedy="Please report this as a bug")
            self._check()
            await asyncio.sleep(_RETRY_S)
        raise Error(f"The bank was unavailable for {_TIMEOUT_S:g} s", remedy="Try an idle machine")
