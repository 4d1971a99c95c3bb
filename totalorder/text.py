"""Helpers for messages: shortened lists of names, and spelling suggestions."""

from collections.abc import Iterable, Sequence


def few(names: Sequence[str], limit: int) -> str:
    """Joins the first `limit` names and appends the number of remaining ones."""
    more = f" and {len(names) - limit:,} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def did_you_mean(name: str, there: Iterable[str]) -> str:
    """Returns "Did you mean ...? " as the prefix of a remedy, or "" if no name in `there` is similar."""
    from difflib import get_close_matches

    near = get_close_matches(name, there, n=1)
    return f"Did you mean {near[0]!r}? " if near else ""
