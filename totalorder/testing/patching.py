"""Replaces functions of the standard library for a while, also where a module has imported them by name."""

import ctypes
import gc
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from types import ModuleType
from typing import Any


@contextmanager
def replaced_functions(replacements: Mapping[Any, Callable[..., Any]]) -> Iterator[None]:
    """Give every module's global that is one of these functions its replacement."""
    # Like a built-in function, a static method does not bind if a class takes it as an attribute.
    by_id = {id(original): staticmethod(other) for original, other in replacements.items()}
    changed = []
    for module in list(sys.modules.values()):
        if issubclass(type(module), ModuleType):
            names = object.__getattribute__(module, "__dict__")  # `vars` would load a lazy module
            changed += [(names, name, value) for name, value in list(names.items()) if id(value) in by_id]

    for names, name, original in changed:
        names[name] = by_id[id(original)]
    try:
        yield
    finally:
        for names, name, original in changed:
            names[name] = original


@contextmanager
def replaced_class_method(cls: type, name: str, replacement: Callable[..., Any]) -> Iterator[None]:
    """Replace a method of a built-in class. A subclass in its place would confuse the code that maps types."""
    (attributes,) = gc.get_referents(vars(cls))

    def assign(value: object) -> None:
        attributes[name] = value
        ctypes.pythonapi.PyType_Modified(ctypes.py_object(cls))  # the interpreter caches lookups

    original = attributes[name]
    assign(classmethod(replacement))
    try:
        yield
    finally:
        assign(original)
