"""Classifies a SQL statement by what it leaves in its transaction, besides changed rows. Uses no I/O.

It errs on the safe side: an unknown statement ends the batch, which costs only throughput.
"""

import re
from enum import Enum, auto
from functools import lru_cache


class Effect(Enum):
    """What a statement means for the later events of its batch."""

    NONE = auto()
    SUBTRANSACTION = auto()
    """It starts one of the library's savepoints."""
    STATE = auto()
    """It may change settings or the schema, or create something that lasts until the commit."""
    COMMIT = auto()


OWN_SAVEPOINT = "sa_savepoint_"
"""How the names of SQLAlchemy's savepoints start. It ends each before the handler returns, and so does Django."""
_WORD = re.compile(r"\w+")
_QUOTED = re.compile(r"""'[^']*+'|"[^"]*+"|(\$\w*\$).*?\1|--[^\n]*+|/\*.*?\*/""", re.DOTALL)
_START = re.compile(rf"(?:\A|;)[\s(]*+(\w+)(\s+(?:to\s+)?(?:savepoint\s+)?{OWN_SAVEPOINT})?")
_PLAIN = frozenset(("select", "insert", "update", "delete", "merge", "replace", "with", "values", "table", "show"))
_HARMLESS = _PLAIN | {"notify", "lock"}
_HIDDEN_STATE = re.compile(r"\bset_config\b|\binto\s+(?:local\s+|global\s+)?temp(?:orary)?\b|\bpg_temp\b")
_MAX_CACHED_CHARS = 10_000


def effect_of(statement: str, stateful: frozenset[str]) -> Effect:
    """Classify a statement. `stateful` has the lower-case names of tables and functions that involve such state."""
    classify = _cached if len(statement) <= _MAX_CACHED_CHARS else _classify
    return classify(statement, stateful)


def _classify(statement: str, stateful: frozenset[str]) -> Effect:
    text = statement.lower()
    starts = _START.findall(_QUOTED.sub(" ", text))
    if "\\'" in text:  # it depends on the database whether that ends a literal
        starts += _START.findall(text)
    if any(verb in ("commit", "end") for verb, _ in starts):
        return Effect.COMMIT
    if _HIDDEN_STATE.search(text) or (stateful and not stateful.isdisjoint(_WORD.findall(text))):
        return Effect.STATE
    if not all(verb in _HARMLESS or is_savepoint for verb, is_savepoint in starts):
        return Effect.STATE
    return Effect.SUBTRANSACTION if any(verb == "savepoint" for verb, _ in starts) else Effect.NONE


_cached = lru_cache(maxsize=512)(_classify)


def words_of(name: str) -> list[str]:
    """Return the entries of `stateful` for a name, which may need quotes in SQL."""
    return _WORD.findall(name.lower())
