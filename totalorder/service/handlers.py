"""A service's handler, with the conversions of its payload and its result."""

import inspect
import sys
import typing
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any
from zlib import crc32

import pydantic_core
from pydantic import PydanticUserError, TypeAdapter, ValidationError

from totalorder.errors import EventRejected, SettingsError
from totalorder.subscriber.event import Event

MAX_RESULT_BYTES = 65_535
MAX_REASON_CHARS = 1_000
_BUILT_IN = (dict, str)
_MALFORMED = "MalformedPayload"


class Handler:
    """See `Service.on`.

    Raises:
        SettingsError: The function or one of its annotations is unsuitable.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        rejects: tuple[type[Exception], ...] = (),
        deserializer: Callable[[Event], Any] | None = None,
    ) -> None:
        self.function = function
        self.rejects: tuple[type[Exception], ...] = (EventRejected, *rejects)
        self.deserializer = deserializer
        self._name = getattr(function, "__name__", repr(function))

        payload_type, result_type = self._annotations()
        self.parse = self._parser(payload_type) if deserializer is None else bytes
        """From a record's value to its payload, if there is no deserializer. `malformed` judges its errors."""
        self._parse_result = self._parser(Any if result_type is bytes else result_type)

    def _annotations(self) -> tuple[Any, Any]:
        function = self.function
        if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
            raise SettingsError(
                f"The handler {self._name} is not a plain function",
                remedy="Define it with `def`, and without `yield`. It does no I/O, because it may run several times",
            )
        try:
            payload = next(iter(inspect.signature(function).bind(None, None).arguments))
            hints = typing.get_type_hints(function, include_extras=True) if inspect.isroutine(function) else {}
        except TypeError:
            remedy = "Define handler(payload, state)"
            raise SettingsError(f"The handler {self._name} does not take two arguments", remedy=remedy) from None
        except NameError as error:
            remedy = "Define the type before the handler, at the top level of its module"
            raise SettingsError(f"The handler {self._name} has an unknown type: {error}", remedy=remedy) from None
        return hints.get(payload, Any), hints.get("return", Any)

    def _parser(self, kind: Any) -> Callable[[bytes], Any]:
        if kind is bytes:
            return bytes
        if _is_struct(kind):
            decode: Callable[[bytes], Any] = sys.modules["msgspec"].json.Decoder(kind).decode
            return decode
        try:
            return TypeAdapter(kind).validator.validate_json
        except PydanticUserError:
            raise SettingsError(
                f"The handler {self._name} has a type that cannot be read from JSON: {kind!r}",
                remedy="Use a pydantic model, a dataclass, a msgspec.Struct or a built-in type",
            ) from None

    def malformed(self, error: Exception) -> EventRejected | None:
        """Return the rejection for a parser's error. None means that the record may be valid, as in an outage."""
        if isinstance(error, ValidationError):  # its codes are stable between releases, unlike its messages
            first = error.errors(include_url=False, include_input=False)[0]
            where = ".".join(map(str, first["loc"])) or "the payload"
            return EventRejected(f"Malformed payload: {first['type']} at {where}", kind=_MALFORMED)
        if isinstance(error, self.rejects):
            return rejection_of(error)

        is_parser_error = type(error).__name__ in ("DecodeError", "ValidationError", "SerializationError")
        if isinstance(error, ValueError | RecursionError) or is_parser_error:
            return EventRejected(f"Malformed payload: {type(error).__name__}", kind=_MALFORMED)
        return None

    def result_from(self, encoded: bytes) -> Any:
        """Return a result for a caller."""
        return self._parse_result(encoded)


def source_version(handlers: Iterable[Handler]) -> str:
    """Return a checksum of the files that define the handlers."""
    sources = set()
    for handler in handlers:
        with suppress(OSError, TypeError):
            sources.add(Path(inspect.getfile(inspect.unwrap(handler.function))).read_bytes())
    return f"{crc32(b''.join(sorted(sources))):08x}" if sources else "unknown"


def to_json(value: object) -> bytes:
    """Encode a payload or a result. Raises ValueError."""
    if type(value) not in _BUILT_IN and _is_struct(type(value)):
        encoded: bytes = sys.modules["msgspec"].json.encode(value)
        return encoded
    return pydantic_core.to_json(value, by_alias=True)


def encode_result(result: object) -> bytes:
    """Encode a handler's result. Raises EventRejected if it is too large, and ValueError."""
    if len(encoded := to_json(result)) > MAX_RESULT_BYTES:
        raise EventRejected(f"The result has more than {MAX_RESULT_BYTES:,} bytes", kind="ResultTooLarge")
    return encoded


def rejection_of(error: Exception) -> EventRejected:
    """Return the rejection for an error that the application has named."""
    return error if isinstance(error, EventRejected) else EventRejected(str(error), kind=type(error).__name__)


def _is_struct(kind: object) -> bool:
    msgspec = sys.modules.get("msgspec")
    return msgspec is not None and isinstance(kind, type) and issubclass(kind, msgspec.Struct)
