"""What the pydantic schema of a handler's result says about its JSON."""

import warnings
from collections.abc import Callable, Iterator
from typing import Any

from pydantic import TypeAdapter
from pydantic_core import SchemaValidator

_FIELD_LISTS = ("model-fields", "typed-dict", "dataclass-args")
_FUNCTION_KINDS = ("function-plain", "function-wrap")


def masks_secret(adapter: TypeAdapter[Any]) -> bool:
    """Return whether the type has a secret that its JSON would certainly mask. Each result is checked too."""
    serializers = (node["function"] for node in _nodes(adapter.core_schema) if node.get("type") in _FUNCTION_KINDS)
    if any(callable(each) and not getattr(each, "__module__", "").startswith("pydantic.") for each in serializers):
        return False  # it may reveal the secret

    try:
        with warnings.catch_warnings(action="ignore"):
            described = adapter.json_schema(mode="serialization")
    except Exception:  # the type has no JSON Schema
        return False
    return any(node.get("writeOnly") is True and node.get("format") == "password" for node in _nodes(described))


def reader_of_own_json(adapter: TypeAdapter[Any]) -> Callable[[bytes], Any]:
    """Return a parser that finds each field under the name with which pydantic writes it."""
    schema = _copied(adapter.core_schema)
    one_way = [
        (name, field)
        for name, field in _fields(schema)
        if field.get("validation_alias") != field.get("serialization_alias")
    ]
    if not one_way:
        return adapter.validator.validate_json

    for name, field in one_way:
        field["validation_alias"] = [[field.get("serialization_alias") or name], [name], *_paths(field)]
    build: Any = SchemaValidator
    validator: SchemaValidator = build(schema, _use_prebuilt=False)  # or it takes each model's own validator
    return validator.validate_json


def _paths(field: dict[str, Any]) -> list[Any]:
    """Return a field's validation aliases as a list of paths."""
    alias = field.get("validation_alias")
    if alias is None:
        return []
    if isinstance(alias, str):
        return [[alias]]
    return list(alias) if isinstance(alias[0], list) else [alias]


def _fields(schema: object) -> Iterator[tuple[str, dict[str, Any]]]:
    for node in _nodes(schema):
        if node.get("type") in _FIELD_LISTS:
            fields = node["fields"]
            yield from fields.items() if isinstance(fields, dict) else ((field["name"], field) for field in fields)


def _nodes(schema: object) -> Iterator[dict[str, Any]]:
    if isinstance(schema, dict):
        yield schema
    if isinstance(schema, dict | list | tuple):
        for member in schema.values() if isinstance(schema, dict) else schema:
            yield from _nodes(member)


def _copied(schema: Any) -> Any:
    """Copy the containers, and keep the classes, functions and defaults in them."""
    if type(schema) is dict:
        return {key: _copied(member) for key, member in schema.items()}
    if type(schema) in (list, tuple):
        return type(schema)(map(_copied, schema))
    return schema
