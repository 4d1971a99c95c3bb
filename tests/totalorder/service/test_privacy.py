"""An event that fails shows its data to no other caller, and to no log."""

import asyncio
import logging

import pytest
import sqlalchemy as sa
from services.databases import ALL, on, sql
from services.running import deposit, is_held, model_with, running, service_of
from waiting import async_wait_until, wait_until

import totalorder as to
from totalorder.service.worker import applier

SECRET = "DE89370400440532013000"


def things(domain, url, **options):
    thing = model_with(iban=sa.Column(sa.String(30), unique=True))

    def add(order: dict, state):
        state.add(thing(**order))

    service = service_of(domain, url, add, models=[thing], **options)
    domain.run_until_idle(service.run)
    return service


def errors_of_bob(domain, service, other, caplog):
    """Return what the calls of another user raise while the replica is held, in its worker and in a standby."""

    async def main():
        async with service.lifespan():
            await async_wait_until(lambda: is_held(caplog, ""), "the replica is held")
            async with other.lifespan():
                calls = [each.submit("events", {"id": 2}, timeout_s=0.7) for each in (service, other)]
                calls += [each.sync(0.7) for each in (service, other)]
                return await asyncio.gather(*calls, return_exceptions=True)

    errors = asyncio.run(main())
    assert list(map(type, errors)) == [to.OutcomeUnknown] * 2 + [to.SyncTimeout] * 2
    assert "is held" in str(errors[0])
    return " ".join(map(str, errors))


@on(*ALL)
def test_a_row_that_the_database_refuses_reaches_no_caller_and_no_log(domain, url, caplog):
    service, other = things(domain, url), things(domain, url)
    sql(url, "ALTER TABLE things ADD extra INTEGER" + " NOT NULL" * ("postgresql" not in url))
    if "postgresql" in url:  # the service's own check of the schema does not see this
        body = "BEGIN RAISE EXCEPTION 'bad row %', NEW USING ERRCODE = '23502'; END"
        sql(url, f"CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ {body} $$")
        sql(url, "CREATE TRIGGER refuse BEFORE INSERT ON things FOR EACH ROW EXECUTE FUNCTION refuse()")
    domain.publish("events", {"id": 1, "iban": SECRET})

    texts = errors_of_bob(domain, service, other, caplog)
    assert SECRET not in texts + caplog.text
    assert "extra" not in texts
    assert "events[0]@0" not in texts
    assert is_held(caplog, "SQLSTATE 23502" if "postgresql" in url else "extra")


def lookup(payment: dict, _state):
    return {}[payment["to"]]


def test_a_handlers_error_is_logged_with_its_place_and_without_its_message(domain, url, caplog):
    domain.publish("events", {"to": SECRET})
    texts = errors_of_bob(domain, service_of(domain, url, lookup), service_of(domain, url, lookup), caplog)
    assert SECRET not in texts + caplog.text
    assert "KeyError" not in texts
    assert is_held(caplog, "KeyError")
    assert 'return {}[payment["to"]]' in caplog.text


def test_the_level_debug_shows_the_whole_error(domain, url, caplog):
    domain.publish("events", {"to": SECRET})
    with caplog.at_level(logging.DEBUG, "totalorder.service"), running(service_of(domain, url, lookup)):
        wait_until(lambda: f"KeyError: '{SECRET}'" in caplog.text, "the message is logged")


@on(*ALL)
def test_a_violation_is_logged_without_its_key(domain, url, caplog):
    service = things(domain, url, batch_size=1)  # a batch would find it in memory
    for number in range(2):
        domain.publish("events", {"id": number, "iban": SECRET})
    with caplog.at_level(logging.INFO):
        domain.run_until_idle(service.run)
    assert "the database has refused events (events[0]@1)" in caplog.text
    assert SECRET not in caplog.text


def test_a_rejection_is_logged_without_its_reason(domain, url, caplog):
    domain.publish("events", {"to": SECRET})
    with caplog.at_level(logging.INFO):
        domain.run_until_idle(service_of(domain, url, lookup, rejects=KeyError).run)
    assert "The first is events (events[0]@0): KeyError" in caplog.text
    assert SECRET not in caplog.text


def test_the_error_that_has_ended_a_service_reaches_no_caller(domain, url, monkeypatch):
    def fail(*_):
        raise RuntimeError(SECRET)

    monkeypatch.setattr(applier.Applier, "_finish", fail)
    service = service_of(domain, url, deposit)

    async def main():
        async with service.lifespan():
            domain.publish("events", {})
            await asyncio.Event().wait()

    with pytest.raises(RuntimeError):
        asyncio.run(main())
    with pytest.raises(to.SubscriptionEnded, match="RuntimeError") as raised:
        asyncio.run(service.sync())
    assert SECRET not in str(raised.value)
