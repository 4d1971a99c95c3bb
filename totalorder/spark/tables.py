"""Keeps the options of `CREATE TABLE ... USING totalorder` in the comment of its last column.

Spark gives a Python source a table's options when it creates the table, but only its schema when it reads it.
"""

import re
from collections.abc import Mapping
from urllib.parse import parse_qsl, urlencode

from pyspark.sql.types import StructType

from totalorder.errors import SettingsError

_ADDED = re.compile(r"option\..*|provider|owner|comment|location|path|external|collation|is_managed_location")
"""Spark adds a table's properties to its options, and repeats each option with a prefix."""
_SECRET = re.compile(r"kafka\..*(password|secret|jaas)")
_PREFIX = "totalorder?"


def own_options(options: Mapping[str, str], schema: StructType | None = None) -> dict[str, str]:
    """Returns the options that the user has given to the query or to its table."""
    comment = schema.fields[-1].metadata.get("comment", "") if schema else ""
    stored = parse_qsl(comment.removeprefix(_PREFIX)) if comment.startswith(_PREFIX) else []
    return dict(stored) | {name.lower(): value for name, value in options.items() if not _ADDED.fullmatch(name.lower())}


def comment_clause(options: Mapping[str, str]) -> str:
    """Returns the SQL that stores a new table's options, or "" for a query. Raises SettingsError for a secret."""
    if "provider" not in options:
        return ""
    own = own_options(options)
    for name in filter(_SECRET.match, own):
        raise SettingsError(
            f"Secret in a table's options: the table's schema would show {name}", remedy="Use CREATE TEMPORARY VIEW"
        )
    return f" COMMENT '{_PREFIX}{urlencode(own)}'"
