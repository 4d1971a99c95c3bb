"""A Service that runs on 0.11.0 and on the current release. As a program, it takes its arguments as JSON."""

import json
import sys
from datetime import timedelta

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, mapped_column

import totalorder as to


class Base(MappedAsDataclass, DeclarativeBase):
    pass


class Entry(Base):
    __tablename__ = "entries"
    number: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    text: Mapped[str] = mapped_column(sa.String(20))


def ledger(topic, **options):
    service = to.Service("ledger", models=Base, create_tables=True, **options)

    @service.on(topic)
    def enter(text: str | int, state):
        state.set_timer("echo", str(text), timedelta(milliseconds=50))
        return state.add(Entry(state.next_id(), text)).number

    @service.on_timer("echo")
    def echo(text: str, state):
        state.publish(options["outputs"][0], state.add(Entry(state.next_id(), text.upper())).number)

    return service


if __name__ == "__main__":
    assert to.__version__ == "0.11.0"
    ledger(**json.loads(sys.argv[1])).run()
