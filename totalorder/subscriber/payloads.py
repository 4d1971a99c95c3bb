"""Ready-made functions for `deserializer=`, which accepts any function from an Event to a payload.

A deserializer runs on the first access to `payload`, in the thread or event loop that accesses it.
"""

import json as _json
from collections.abc import Callable, Mapping
from traceback import walk_tb
from typing import TYPE_CHECKING, Any, overload
from urllib.parse import urlsplit

from totalorder.errors import EnvironmentProblem
from totalorder.subscriber.event import Event, describe_error
from totalorder.subscriber.redaction import causes_of

if TYPE_CHECKING:
    from confluent_kafka.serialization import SerializationContext

_UNKNOWN_SCHEMA = 40403
"""The registry's error code for an id that it does not have. A proxy's 404 has no such code."""


def json(event: Event) -> Any:
    """Parse the event's value with Python's `json` module.

    Args:
        event: The event to deserialize.

    Returns:
        The parsed value, or None if the record value is null.
    """
    return _json.loads(_text(event))


@overload
def msgspec[P](types: type[P]) -> Callable[[Event], P]: ...
@overload
def msgspec(types: Mapping[str, Any]) -> Callable[[Event], Any]: ...
def msgspec(types: Any) -> Callable[[Event], Any]:
    """Create a deserializer that parses JSON and validates it against a type.

    A null record value is treated as JSON `null`, so the type must allow None to accept it. Events with this
    deserializer can be pickled if the types can.

    Args:
        types: One type for all topics, or a mapping from pub/sub topic to type. A type can be a `msgspec.Struct`, a
            dataclass or anything else that msgspec supports.

    Returns:
        A function to pass as `deserializer`.

    Raises:
        EnvironmentProblem: The package msgspec (the extra `msgspec`) is not installed.
    """
    try:
        return _MsgspecDeserializer(types)
    except ModuleNotFoundError as error:
        raise EnvironmentProblem(
            "payloads.msgspec needs the package msgspec, which is not installed",
            remedy="Install the extra from the checkout or URL that totalorder came from: pip install '.[msgspec]'",
        ) from error


class _MsgspecDeserializer:
    """A deserializer that is pickled as its types, because msgspec's decoders cannot be pickled."""

    def __init__(self, types: Any) -> None:
        from msgspec.json import Decoder

        by_topic = isinstance(types, Mapping)
        self._types = dict(types) if by_topic else types
        self._decoders = {topic: Decoder(type_) for topic, type_ in types.items()} if by_topic else {}
        self._default = None if by_topic else Decoder(types)

    def __call__(self, event: Event) -> Any:
        decoder = self._decoders.get(event.topic, self._default)
        if decoder is None:
            raise LookupError(f"payloads.msgspec was given no type for the topic {event.topic!r}")
        return decoder.decode(_text(event))

    def __reduce__(self) -> tuple[Any, ...]:
        return msgspec, (self._types,)


def confluent[P](
    deserializer: "Callable[[bytes | None, SerializationContext], P]", *, key: bool = False
) -> Callable[[Event], P]:
    """Adapt a confluent-kafka deserializer for Avro, Protobuf or JSON with a schema registry.

    The deserializer makes one blocking registry request for each topic and each schema. With AsyncSubscriber, access
    `payload` in a thread (`asyncio.to_thread`). Set a `timeout` on the SchemaRegistryClient, or it may wait forever. A
    null record value gives None. The extra `registry` installs everything that these deserializers need.

    If the registry is unreachable or its response is invalid, the function raises ConnectionError, because the record
    may be valid. A schema id that the registry reports as unknown raises confluent-kafka's own error.

    Args:
        deserializer: The confluent-kafka deserializer for record values.
        key: Whether to read the record's key instead of its value.

    Returns:
        A function to pass as `deserializer`.
    """
    from confluent_kafka.serialization import MessageField, SerializationContext

    field = MessageField.KEY if key else MessageField.VALUE

    def read(event: Event) -> P:
        context = SerializationContext(event.kafka_topic, field, list(event.headers))
        try:
            return deserializer(event.key if key else event.value, context)
        except Exception as error:
            if (registry := _registry_of(error)) is not None:
                raise ConnectionError(
                    f"the schema registry at {registry} did not answer: {describe_error(error)}"
                ) from error
            if is_registry_failure(error):
                # As a cause, the ValueError of an HTML page would match `Retry(exclude=ValueError)`.
                raise ConnectionError(f"the schema registry gave no valid response: {describe_error(error)}") from None
            raise

    return read


def is_registry_failure(error: BaseException) -> bool:
    """Return whether a deserializer has failed because of its schema registry, rather than the record. Internal."""
    chain = (error, *causes_of(error))
    return any(_is_from_registry_client(each) and not _is_unknown_schema(each) for each in chain)


def _is_from_registry_client(error: BaseException) -> bool:
    """The client lets errors of any class through, such as the JSONDecodeError for an HTML page."""
    for frame, _ in walk_tb(error.__traceback__):
        module = str(frame.f_globals.get("__name__"))
        if not module.startswith("confluent_kafka.schema_registry."):
            continue
        # It takes any JSON object for a schema, which then fails in the deserializer.
        has_empty_schema = getattr(frame.f_locals.get("schema"), "schema_str", "") is None
        if has_empty_schema or module.endswith(".schema_registry_client"):
            return True
    return False


def _is_unknown_schema(error: BaseException) -> bool:
    return getattr(error, "error_code", None) == _UNKNOWN_SCHEMA


def _registry_of(error: Exception) -> str | None:
    """Return the host and port of a failed HTTP request, which the error's own message omits."""
    url = getattr(getattr(error, "request", None), "url", None)
    return None if url is None else urlsplit(str(url)).netloc.rpartition("@")[2]


def _text(event: Event) -> bytes:
    return b"null" if event.value is None else event.value
