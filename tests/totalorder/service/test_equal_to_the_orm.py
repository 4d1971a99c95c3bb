"""Any service, with any batch limit and any crashes, equals one that commits each event through the plain ORM."""

import json

import pytest
import sqlalchemy as sa
from services.databases import ALL, sql
from services.programs import Program, Refused, replay

import totalorder as to
from totalorder.service.batches import batch
from totalorder.service.rows import workspace


def run_with_crashes(program, domain, url):
    rng = program.rng
    calls_left = 0

    def handle(event: dict, state):
        nonlocal calls_left
        result = program.handle(event, state)
        if (calls_left := calls_left - 1) == 0:
            domain.crash()
        return result

    for crashes_after in (*(rng.randint(1, 150) for _ in range(rng.randint(0, 2))), -1):
        calls_left = crashes_after
        where = {"domain": "shop", "bootstrap_servers": domain.bootstrap_servers}
        size = rng.choice([1, 7, 40, 10_000, 10_000])
        service = to.Service("drawn", models=program.base, database=url, batch_size=size, **where)
        service.on("events", rejects=Refused)(handle)
        domain.run_until_idle(service.run, timeout_s=30)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:New instance .* conflicts with persistent instance")
@pytest.mark.parametrize("kind", ALL)
@pytest.mark.parametrize("seed", range(24))
def test_tables_and_results_equal_those_of_single_transactions(seed, kind, databases, domain, monkeypatch):
    monkeypatch.setattr(batch, "_PART", 5)  # so that these small batches have parts, and write early
    monkeypatch.setattr(workspace, "_MIN_EARLY_ROWS", 1)
    program = Program(f"{seed}{kind}", kind)
    url = databases.new(kind)
    replica = sa.create_engine(url, poolclass=sa.NullPool)
    reference = sa.create_engine(databases.new("postgresql"), connect_args={"options": "-c timezone=UTC"})
    program.create(replica)
    program.create(reference)

    for number, value in enumerate(program.events):
        domain.publish("events", value, headers={"totalorder.request": f"3600:{number}"})
    run_with_crashes(program, domain, url)

    expected = replay(program, reference)
    found = sql(url, "SELECT id, rejection, result FROM totalorder_drawn_requests")
    results = {int(number): None if rejection else json.loads(result) for number, rejection, result in found}
    for number, result in enumerate(expected):
        assert results[number] == result, (number, program.events[number])
    assert program.tables(replica) == program.tables(reference)
    assert 0 < expected.count(None) < len(expected) * 3 // 4
    reference.dispose()
