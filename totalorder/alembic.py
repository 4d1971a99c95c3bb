"""Keeps Alembic's autogenerate from dropping the tables `totalorder_*`, which the application's models lack.

Alembic 1.18 and later load this module by themselves. For an older one, add `import totalorder.alembic` to `env.py`.
"""

from collections.abc import Iterator
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def _is_ours(context: Any, table: str) -> bool:
    """An application that declares one of these tables manages it like its own."""
    return table.startswith("totalorder_") and all(table != each.name for each in context.sorted_tables)


def _hide_tables(context: Any, _operations: Any, _schemas: Any) -> None:
    """Run before the comparison, which then neither reads the tables nor logs them as removed."""
    includes = context.run_name_filters

    def includes_others(name: str, type_: str, parent_names: Any) -> bool:
        return not (type_ == "table" and _is_ours(context, name)) and includes(name, type_, parent_names)

    context.run_name_filters = includes_others


def _discard_operations(context: Any, operations: Any, _schemas: Any) -> None:
    """Before 1.18, a comparator can run only after the comparison."""
    operations.ops[:] = [each for each in operations.ops if not _is_ours(context, getattr(each, "table_name", ""))]


class _Plugin(ModuleType):
    """Some releases of Alembic expect a module at an entry point, and others a collection of modules."""

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Any) -> None:
        from alembic.util import DispatchPriority

        plugin.add_autogenerate_comparator(_hide_tables, "schema", priority=DispatchPriority.FIRST)


PLUGIN = _Plugin(__name__)

# This imports Alembic, which may load PLUGIN. So it comes last.
if find_spec("alembic") is not None and find_spec("alembic.runtime.plugins") is None:
    from alembic.autogenerate import comparators

    comparators.dispatch_for("schema")(_discard_operations)
