"""The class of a handler's rows: a subclass of the model that has its methods, and plain attributes.

SQLAlchemy's attributes record each change for a session. A service has none, and that work would take longer than all
the rest of an event. For the same reason, calling a model inside a handler constructs a plain row.
"""

import inspect
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import wraps
from typing import Any, NoReturn
from weakref import WeakSet

from sqlalchemy.orm import Mapper

from totalorder.errors import Error


class _Thread(threading.local):
    classes: Mapping[type, type] = {}
    """The plain class of each model, while this thread runs handlers."""


_thread = _Thread()
_diverted: WeakSet[type] = WeakSet()


class Plain:
    """The first base of a plain class. It keeps SQLAlchemy from mapping that class."""

    def __init_subclass__(cls) -> None:
        pass


class _Absent:
    """Replaces a mapped attribute. Python consults it only if the row has no value of that name."""

    def __init__(self, what: str, remedy: str) -> None:
        self._what = what
        self._remedy = remedy

    def __get__(self, row: object, owner: type | None = None) -> Any:
        if row is None:
            return self
        raise Error(self._what, remedy=self._remedy)


class _Refused(_Absent):
    def __set__(self, row: object, value: object) -> NoReturn:
        raise Error(self._what, remedy=self._remedy)


def unavailable(model: type, name: str) -> tuple[str, str]:
    """Return the message and the remedy for an attribute that is not a column."""
    return (
        f"{model.__name__}.{name} is not a column, so a handler cannot use it",
        "Use the row's own columns, and get related rows with state.get() or state.query()",
    )


def plain_class(mapper: Mapper[Any], names: Sequence[str]) -> type:
    """Return the plain class of a model whose columns have these attributes."""
    model: Any = mapper.class_
    expired = _Absent(
        f"A row of {model.__name__} was used after its event",
        "Do not keep rows. Call state.get() in each handler",
    )
    others = set(mapper.attrs.keys()) - set(mapper.synonyms.keys()) - set(names)
    members: dict[str, Any] = {name: _Refused(*unavailable(model, name)) for name in others}
    members |= dict.fromkeys(names, expired)
    members |= {"__abstract__": True, "__module__": model.__module__, "__class__": property(lambda _: model)}
    if mapper.validators:
        members["__setattr__"] = _validating(mapper.validators)

    has_own_new = model.__new__ is not object.__new__ and model not in _diverted
    if not others and not has_own_new and (constructor := _constructor(model, names)):
        members["__init__"] = constructor
        _divert(model)
    made: type = type.__new__(type(model), model.__name__, (Plain, model), members)
    return made


def _validating(validators: Mapping[str, Any]) -> Callable[[Any, str, Any], None]:
    def assign(row: Any, name: str, value: Any) -> None:
        if name in validators:
            validate, _ = validators[name]
            value = validate(row, name, value)
        object.__setattr__(row, name, value)

    return assign


# --- new rows ---------------------------------------------------------------------------------------------------------


def _divert(model: Any) -> None:
    """Give a model a `__new__` that follows `constructing`. In any other thread it behaves as before."""

    @wraps(model.__init__)  # `inspect.signature` of the model stays the same
    def new(cls: type, /, *_arguments: object, **_keywords: object) -> object:
        return object.__new__(_thread.classes.get(cls, cls))

    type.__setattr__(model, "__new__", staticmethod(new))
    _diverted.add(model)


def _constructor(model: Any, names: Sequence[str]) -> Callable[..., None] | None:
    """Return the model's constructor without its instrumentation, or None if it may need that."""
    own = model.__mapper__.class_manager.original_init
    parameters = inspect.signature(own).parameters
    defaults = [each.default for each in parameters.values()]
    if any(type(default).__module__.startswith("sqlalchemy") for default in defaults):
        return None

    constructor: Callable[..., None] = own
    if (
        "__dataclass_fields__" in vars(model)
        and own.__code__.co_filename == "<string>"
        and set(names) <= set(parameters)
    ):
        return constructor  # it assigns every column
    blank = dict.fromkeys(names)

    def construct(row: object, /, *arguments: object, **keywords: object) -> None:
        row.__dict__.update(blank)
        constructor(row, *arguments, **keywords)

    return construct


@contextmanager
def constructing(classes: Mapping[type, type]) -> Iterator[None]:
    """Make the models construct their plain classes in this thread, during a block."""
    _thread.classes = {model: plain for model, plain in classes.items() if "__init__" in vars(plain)}
    try:
        yield
    finally:
        _thread.classes = {}
