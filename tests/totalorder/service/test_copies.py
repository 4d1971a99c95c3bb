"""A worker on a copy of a running replica's database is refused."""

import asyncio

import pytest
import sqlalchemy as sa
from services.databases import on, sql
from services.running import Account, running, service_of
from waiting import BOUND_S, wait_until

import totalorder as to

PAYMENT = {"to": "ann", "amount": 1}


def copy_of(url, databases):
    copy = databases.new(sa.make_url(url).get_backend_name())
    source, target = (sa.create_engine(each, poolclass=sa.NullPool) for each in (url, copy))
    metadata = sa.MetaData()
    with source.connect() as reading, target.begin() as writing:
        metadata.reflect(reading)
        metadata.create_all(writing)
        for table in metadata.sorted_tables:
            for row in reading.execute(table.select()).mappings():
                writing.execute(table.insert(), dict(row))
    return copy


@on("sqlite", "postgresql")
@pytest.mark.parametrize("call", ["get", "submit"])
def test_a_worker_on_a_copy_is_refused_and_the_remedy_works(call, domain, url, databases):
    domain.publish("events", PAYMENT)
    with running(service_of(domain, url)) as active:
        wait_until(lambda: active.ready, "the replica has caught up")
        copy = copy_of(url, databases)
        worker = service_of(domain, copy)

        async def main():
            async with worker.lifespan():
                if call == "submit":
                    await worker.submit("events", PAYMENT, timeout_s=BOUND_S)
                domain.publish("events", PAYMENT)
                pytest.fail(f"it has returned {await worker.get(Account, 'ann')}")

        with pytest.raises(
            to.SettingsError, match=r'another database.* a copy.* `replica` name and initial="stored:ledger"'
        ):
            asyncio.run(main())
        with pytest.raises(to.SubscriptionEnded, match="uses another database"):
            asyncio.run(worker.sync())

        with running(service_of(domain, copy, replica="us", initial="stored:ledger")) as replica:
            wait_until(lambda: replica.ready, "the new replica has caught up")
        assert sql(copy, "SELECT balance FROM accounts") == [(2,)]


def test_a_standby_on_the_same_database_reads_every_write(domain, url):
    with running(service_of(domain, url)) as active:
        wait_until(lambda: active.ready, "the replica has caught up")
        standby = service_of(domain, url)

        async def main():
            async with standby.lifespan():
                for balance in range(1, 6):
                    domain.publish("events", PAYMENT)
                    assert await standby.get(Account, "ann") == Account("ann", balance)

        asyncio.run(main())
