"""Reports a failed assertion in totalorder's own code as a bug in totalorder, not in the application."""

import linecache
import platform
import traceback

from totalorder.errors import Defect

_PACKAGE = __name__.partition(".")[0]


def defect_in(error: BaseException, *, stopped: str) -> Defect | None:
    """Returns the Defect to raise for a failed assertion in totalorder's code, or None for any other error.

    Assertions in a library or the application keep their own error, even in code that totalorder calls, such as a
    position store. `stopped` is a sentence that says what has stopped and how to continue.
    """
    if not isinstance(error, AssertionError) or error.__traceback__ is None:
        return None
    *_, (frame, line) = traceback.walk_tb(error.__traceback__)
    module = str(frame.f_globals.get("__name__"))
    if module.partition(".")[0] != _PACKAGE:
        return None
    broken = str(error) or linecache.getline(frame.f_code.co_filename, line).strip()
    from totalorder import __version__

    where = f"{module}, line {line}; version {__version__}, Python {platform.python_version()}"
    return Defect(
        f"an invariant of totalorder does not hold: {broken} ({where})",
        remedy=f"This is a bug in totalorder, not in your application. {stopped}. Report this message, the "
        "traceback of its cause, and the preceding log lines",
    )
