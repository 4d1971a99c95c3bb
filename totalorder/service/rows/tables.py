"""Describes one of the application's models, and refuses whatever in it would let replicas differ."""

import dataclasses
import math
from collections.abc import Callable, Iterable, Sequence
from copy import deepcopy
from functools import partial
from typing import Any, NamedTuple, NoReturn
from zlib import crc32

import sqlalchemy
from sqlalchemy import Column, ColumnDefault, PrimaryKeyConstraint, UniqueConstraint, types
from sqlalchemy.orm import Mapper

from totalorder.errors import Error, EventRejected, SettingsError
from totalorder.service.rows.columns import Codec, Convert, Unfit, UnfitType, Unsupported, WrongType, codec_of, nullable
from totalorder.service.rows.converters import ColumnRule, Stored as Stored, generate
from totalorder.service.rows.plain import plain_class

MAX_INDEX_BYTES = 2_000
"""The columns of an index share this many bytes. PostgreSQL fails at about 2,700, depending on compression."""
_MYSQL_MAX_BYTES = 65_535
_EMPTY_FACTORIES = (dict, list)
_FLUSH_EVENTS = tuple(f"{when}_{what}" for when in ("before", "after") for what in ("insert", "update", "delete"))
_SET_IT = "Set the value in the handler. `state.next_id()` and `state.time` are the same on every replica"


class Field(NamedTuple):
    """One column of a model."""

    name: str
    """The model's attribute."""
    column: Column[Any]
    codec: Codec


class Table:
    """A model's columns, and the conversions of its rows and keys.

    A key is the stored value of the primary key, or a tuple of them if it has several columns.

    Raises:
        SettingsError: The model would let replicas differ. The message names the column.
    """

    def __init__(self, model: type, dialect: str = "") -> None:
        mapper = _mapper_of(model)
        assert isinstance(mapper.local_table, sqlalchemy.Table), "_mapper_of has checked it"
        self.model = model
        self.sql = mapper.local_table
        self.name = self.sql.fullname
        self.fields = [_field(mapper, column, dialect) for column in self.sql.columns]
        self.key_fields = [field for column in mapper.primary_key for field in self.fields if field.column is column]
        self.value_names = tuple(field.name for field in self.fields if not field.column.primary_key)
        self.order = self.sql.metadata.sorted_tables.index(self.sql)
        """A table comes after those that its foreign keys refer to."""
        self.row_class = plain_class(mapper, [field.name for field in self.fields])

        self._names = [field.name for field in self.fields]
        self.stored, self.changed = generate([self._rule(field) for field in self.fields], self.refuse_key)
        """See Converters. They raise EventRejected or WrongType."""
        self._loads = [(field.name, field.codec.load) for field in self.fields if field.codec.load]
        self.shows: Sequence[tuple[str, Convert]] = [(it.name, it.codec.show) for it in self.fields if it.codec.show]
        self.defaults = [(field.name, make) for field in self.fields if (make := _default_of(field.column))]
        self.relationships = list(mapper.relationships.keys())
        self.seeds = [
            (name, crc32(f"{self.sql.name}.{column.name}".encode()), bool(column.primary_key))
            for name, column, _ in self.fields
        ]
        """For `digests`: each attribute, a number for its column, and whether it is part of the key."""

        self.key_name = self.key_fields[0].name if len(self.key_fields) == 1 else ""
        """The attribute of a key with one column, and otherwise empty."""
        kind = self.key_fields[0].codec.kind if self.key_name else ""
        self.key_type = {"text": str, "integer": int}.get(kind)
        """A key of exactly this type is its own stored form."""

    # --- keys ---------------------------------------------------------------------------------------------------------

    def key_from(self, given: object) -> Any:
        """Return the key that a handler means, or None if no row can have it. Raises WrongType."""
        parts = (given,) if self.key_name else given
        if not isinstance(parts, tuple) or len(parts) != len(self.key_fields):
            names = ", ".join(field.name for field in self.key_fields)
            raise Error(f"Invalid key for {self.model.__name__}", remedy=f"Pass the tuple ({names})")

        stored = []
        for field, part in zip(self.key_fields, parts, strict=True):
            try:
                stored.append(field.codec.store(part))
            except Unfit as unfit:
                if isinstance(error := self._error(field.column, unfit), WrongType):
                    raise error from None
                return None
        return stored[0] if self.key_name else tuple(stored)

    def new_key(self, row: object) -> Any:
        """Return the key in a handler's row. Raises EventRejected or WrongType."""
        stored = []
        for name, column, codec in self.key_fields:
            try:
                stored.append(codec.store(getattr(row, name)))
            except Unfit as unfit:
                raise self._error(column, unfit) from None
        return stored[0] if self.key_name else tuple(stored)

    def key_of(self, row: Stored) -> Any:
        """Return the key of a stored row."""
        if self.key_name:
            return row[self.key_name]
        return tuple(row[field.name] for field in self.key_fields)

    # --- rows ---------------------------------------------------------------------------------------------------------

    def loaded(self, records: Iterable[Sequence[Any]]) -> list[Stored]:
        """Return the stored form of the rows that SQLAlchemy has returned for all columns."""
        names = self._names
        rows = [dict(zip(names, record)) for record in records]  # noqa: B905
        for name, load in self._loads:
            for row in rows:
                if row[name] is not None:
                    row[name] = load(row[name])
        return rows

    def refuse_key(self) -> NoReturn:
        """Raise the error for a row whose key a handler has changed."""
        raise Error(f"A handler has changed a primary key of {self.name}", remedy="Delete the row, and add a new one")

    def _rule(self, field: Field) -> ColumnRule:
        def store(value: object) -> Any:
            try:
                return field.codec.store(value)
            except Unfit as unfit:
                raise self._error(field.column, unfit) from None

        return ColumnRule(field.name, bool(field.column.primary_key), store, field.codec.as_is)

    def _error(self, column: Column[Any], unfit: Unfit) -> EventRejected | WrongType:
        subject = f"The column {self.name}.{column.name}"
        rejection = EventRejected(f"{subject} cannot hold {unfit}", kind="ConstraintViolated")
        if not (isinstance(unfit, UnfitType) and unfit.is_bug):
            return rejection

        error = WrongType(
            f"{subject} has the type {type(column.type).__name__}, and cannot hold {unfit}",
            remedy="Convert the value, or correct the annotation of the payload that it comes from",
        )
        error.rejection = rejection
        return error


def models_of(given: object) -> list[type]:
    """Return the models of a declarative base, or those of a list."""
    registry = getattr(given, "registry", None)
    if registry is not None and sqlalchemy.inspect(given, raiseerr=False) is None:
        return sorted((mapper.class_ for mapper in registry.mappers), key=lambda model: model.__name__)
    if isinstance(given, list | tuple):
        return list(given)
    raise SettingsError(f"Invalid models: {given!r:.100}", remedy="Pass your declarative base, or a list of models")


def refusal(column: Column[Any], why: str, remedy: str) -> SettingsError:
    """Return the error for a column that would let replicas differ."""
    return SettingsError(
        f"Replicas could differ: the column {column.table.fullname}.{column.name} {why}", remedy=remedy
    )


# --- checks of the model ----------------------------------------------------------------------------------------------


def _mapper_of(model: type) -> Mapper[Any]:
    mapper: object = sqlalchemy.inspect(model, raiseerr=False)
    if not isinstance(mapper, Mapper):
        raise SettingsError(f"Not a SQLAlchemy model: {model!r:.100}", remedy="Pass a mapped class")
    mapper.registry.configure()

    table = mapper.local_table
    unsupported = {
        "inherits from another model": mapper.inherits is not None or mapper.polymorphic_on is not None,
        "has a version counter, which counts writes": mapper.version_id_col is not None,
        "has a listener of flushes": any(getattr(mapper.dispatch, name) for name in _FLUSH_EVENTS),
        "is not mapped to one table and its primary key": not isinstance(table, sqlalchemy.Table)
        or set(mapper.primary_key) != set(table.primary_key),
    }
    for why, applies in unsupported.items():
        if applies:
            raise SettingsError(
                f"A service cannot use the model {model.__name__}: it {why}", remedy="Use a plain model"
            )
    return mapper


def _field(mapper: Mapper[Any], column: Column[Any], dialect: str) -> Field:
    name = next((key for key, mapped in mapper.columns.items() if mapped is column), None)
    if name is None:
        raise refusal(column, "has no attribute in its model", "Map it")
    _check_defaults(mapper.class_, name, column)

    column_type = column.type._variant_mapping.get(dialect, column.type)
    try:
        codec = codec_of(column_type, _max_bytes(column, column_type, dialect))
    except Unsupported as unsupported:
        raise refusal(column, *unsupported.args) from None
    if column.primary_key and codec.kind in ("float", "json"):
        raise refusal(column, "is a key whose values have no exact equality", "Use an integer, a text or a UUID")
    return Field(name, column, nullable(codec) if column.nullable else codec)


def _check_defaults(model: type, name: str, column: Column[Any]) -> None:
    if column is column.table.autoincrement_column or column.identity is not None:
        raise refusal(column, "is numbered by the database", f"Add autoincrement=False. {_SET_IT}")
    if column.onupdate is not None or column.server_onupdate is not None:
        raise refusal(column, "changes at every write", _SET_IT)
    if column.default is not None and _default_of(column) is None:
        raise refusal(column, "has a default that is not a constant", _SET_IT)
    if column.server_default is not None and column.default is None:
        raise refusal(column, "has a default that only the database knows", f"Add a constant `default`. {_SET_IT}")

    declared = getattr(model, "__dataclass_fields__", {}).get(name)
    if declared is not None and declared.default_factory not in (dataclasses.MISSING, *_EMPTY_FACTORIES):
        raise refusal(column, "has a default_factory", _SET_IT)


def _default_of(column: Column[Any]) -> Callable[[], object] | None:
    """Return a function that gives the column's default, if that is a constant. No two rows share a list."""
    default = column.default
    if not isinstance(default, ColumnDefault):
        return None
    if default.is_scalar:
        is_mutable = isinstance(default.arg, list | dict | tuple | bytearray)
        return partial(deepcopy, default.arg) if is_mutable else lambda: default.arg
    factory = getattr(default.arg, "__wrapped__", None)
    return factory if default.is_callable and factory in _EMPTY_FACTORIES else None


def _max_bytes(column: Column[Any], column_type: types.TypeEngine[Any], dialect: str) -> float:
    table = column.table
    keys = [each for each in table.constraints if isinstance(each, PrimaryKeyConstraint | UniqueConstraint)]
    widths = [len(index.columns) for index in (*keys, *table.indexes) if index.columns.contains_column(column)]
    if widths:
        return MAX_INDEX_BYTES // max(widths)

    is_small = type(column_type) in (types.Text, types.TEXT, types.UnicodeText, types.LargeBinary, types.BLOB)
    has_length = getattr(column_type, "length", None) is not None
    return _MYSQL_MAX_BYTES if dialect in ("mysql", "mariadb") and is_small and not has_length else math.inf
