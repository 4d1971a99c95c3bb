"""Makes `Subscriber(federation=...)` and `Reader(federation=...)` return the classes of `totalorder.sites`.

That package builds on this one, so it is imported by name, and only when a federation is used.
"""

import inspect
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from typing import Any

from totalorder.errors import SettingsError


def dispatching(init: Callable[..., None], module: str, name: str) -> Any:
    """Return a `__new__` with the signature of `init`. With a federation, it creates the class `name` instead."""
    signature = inspect.signature(init)

    @wraps(init)
    def new(cls: type, *arguments: object, **settings: object) -> object:
        if settings.get("federation") is None or vars(cls).get("__init__") is not init:
            return object.__new__(cls)
        _, *given = signature.bind(cls, *arguments, **settings).arguments.items()
        changed = {key: value for key, value in given if value != signature.parameters[key].default}
        return getattr(import_module(module), name)(**changed)

    return staticmethod(new)


def check_one_domain(domain: str, federation: object, wait_for: str, **settings: object) -> None:
    """Raise SettingsError unless the arguments name a domain and none of them is for a federation."""
    if federation is not None:
        raise SettingsError("Not available in a subclass: federation", remedy="Wrap the object instead")
    if domain == "":
        raise SettingsError("Missing argument: domain", remedy="Pass domain=, or federation= for several sites")
    for name, value in {"wait_for": None if wait_for == "own" else wait_for, **settings}.items():
        if value is not None:
            raise SettingsError(f"{name} needs federation=", remedy="Pass a federation file, or leave it out")
