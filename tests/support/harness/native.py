"""Loads the source of a compiled module, so that a test can compare both builds."""

from functools import cache
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path


@cache
def interpreted(module):
    """Returns a second copy of the module, which runs as Python."""
    source = Path(module.__file__).with_name(f"{module.__name__.rpartition('.')[2]}.py")
    spec = spec_from_file_location(module.__name__, source)
    copy = module_from_spec(spec)
    spec.loader.exec_module(copy)
    return copy
