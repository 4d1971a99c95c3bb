"""Opens the position store that `--database` or `--position-topic` names."""

from collections.abc import Iterator
from contextlib import contextmanager

from totalorder.common.user_input import user_path
from totalorder.errors import EnvironmentProblem, SettingsError
from totalorder.kafka.producing.state import State
from totalorder.subscriber.positions.kafka import KafkaPositions
from totalorder.subscriber.positions.sqlite import SqlitePositions
from totalorder.subscriber.positions.store import Holder, PositionStore

_FORMS = "Give a SQLite file, or a SQLAlchemy URL such as postgresql+psycopg://USER@HOST/DATABASE"


@contextmanager
def open_store(database: str | None) -> Iterator[PositionStore | None]:
    """Yield the store in a SQLite file or at a SQLAlchemy URL. No error shows the text, which may have a password."""
    if database is None:
        yield None
    elif "://" not in database:
        yield _in_file(database)
    elif database.startswith("sqlite"):
        yield _in_file(database.partition(":///")[2].partition("?")[0])
    else:
        with _at_url(database) as store:
            yield store


class ServicePositions(KafkaPositions):
    """Refuses the position topic of an export, because a write would drop the rest of its state."""

    def _checked(self, state: State | None, holder: Holder) -> State | None:
        row = super()._checked(state, holder)
        if row != state:
            raise SettingsError(
                f"Cannot reset subscriber {holder.id!r}: {self} belongs to an export",
                remedy="Move it with `totalorder export --reset --start POINT`",
            )
        return row


def _in_file(name: str) -> PositionStore:
    if not (path := user_path(name)).is_file():
        raise SettingsError("--database is neither an existing file nor the URL of a database", remedy=_FORMS)
    return SqlitePositions(path)


@contextmanager
def _at_url(url: str) -> Iterator[PositionStore]:
    from totalorder.subscriber.positions.sqlalchemy import SqlAlchemyPositions  # it names the extra, if that is missing

    # isort: split
    from sqlalchemy import create_engine
    from sqlalchemy.exc import ArgumentError

    try:
        engine = create_engine(url)
    except ArgumentError, ValueError:
        raise SettingsError("--database is not a URL that SQLAlchemy knows", remedy=_FORMS) from None
    except ImportError as error:
        raise EnvironmentProblem(
            f"The driver for --database is missing: {error}", remedy="Install it, or name another driver in the URL"
        ) from None

    store = SqlAlchemyPositions(engine)
    with store._reserved():
        yield store
