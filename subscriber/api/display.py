"""Formats the `repr` of a Subscriber or Reader."""

from collections.abc import Mapping

from totalorder.errors import Error


def format_repr(
    who: str, chosen: str, g: int, failure: Error | None, states: Mapping[str, bool], *, closed: bool
) -> str:
    """Return one line with the name (`who`), topics (`chosen`), progress, active states and fatal error, if any."""
    words = [f"at g {g}", *(word for word, holds in states.items() if holds)]
    words += [f"ended by {type(failure).__name__.lstrip('_')}"] if failure is not None else []
    words += ["closed"] if closed else []
    return f"<{who}, {chosen}: {', '.join(words)}>"
