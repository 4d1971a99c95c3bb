"""The pattern of one topic set, which adds topics to the set before a grant lists them (docs/adr/0024)."""

import re
from collections.abc import Iterable, Mapping


class PatternScope:
    """From after g `after_g` to the next set change, every topic that matches `pattern` belongs to the set.

    That holds only if the scope `is_open`. With m = 2 it is not: no order exists for a topic before its grant.
    """

    def __init__(self, pattern: str, after_g: int, *, is_open: bool) -> None:
        self.pattern, self.after_g, self.is_open = pattern, after_g, is_open
        self.early: frozenset[int] = frozenset()
        """The ids of the topics that have joined the set through their stamps, although its grant lacks them."""
        self._match = re.compile(pattern).fullmatch

    def admits(self, name: str) -> bool:
        """Return whether this topic belongs to the set, with or without a grant."""
        return self.is_open and self._match(name) is not None


def is_open(scope: PatternScope | None) -> bool:
    """Return whether a set with this scope can gain topics. It then needs every stamps partition."""
    return scope is not None and scope.is_open


def granted(topics: Mapping[int, str], scope: PatternScope | None) -> dict[int, str]:
    """Return the topics of a set that its grant lists."""
    return {topic: name for topic, name in topics.items() if scope is None or topic not in scope.early}


def patterns_of(scopes: Iterable[PatternScope | None]) -> dict[int, str]:
    """Return `Progress.patterns` for the scopes of a chain of sets."""
    return {scope.after_g: scope.pattern for scope in scopes if scope is not None}


def if_all_match(pattern: str | None, names: Iterable[str]) -> str | None:
    """Return the pattern if it could have chosen these topics, otherwise None."""
    return pattern if pattern is not None and all(re.fullmatch(pattern, name) for name in names) else None
