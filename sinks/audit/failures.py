"""Converts failures of Spark and of the tables' storage to messages that state their cause."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from py4j.protocol import Py4JError, Py4JJavaError
from pyspark.errors import PySparkException

from totalorder.errors import Error, SettingsError, StateError
from totalorder.jobs.spark.worker_errors import explained, text_of

_CAUSE = re.compile(r"^(?:: |Caused by: )(.+)", re.MULTILINE)
_EXHAUSTED = re.compile(r"OutOfMemoryError|No space left on device|Disk quota exceeded|Python worker exited")
_MAX_CHARACTERS = 500


@contextmanager
def spark_errors(where: str) -> Iterator[None]:
    """Converts a Spark error to a totalorder error without a stack trace. The JVM must still be running."""
    try:
        yield
    except BrokenPipeError:  # from printing results
        raise
    except EOFError as error:  # from reading results
        raise Error(
            f"Spark's JVM has exited during {where}, probably for lack of memory. The output is incomplete",
            remedy="Give it more, such as --spark spark.driver.memory=8g, or select fewer columns",
        ) from error
    except (Py4JError, OSError) as error:
        raise _failed(error, where) from error
    except PySparkException as error:
        raise _refused(error, where) from None


def _failed(error: Exception, where: str) -> Error:
    text = text_of(error)
    causes = _CAUSE.findall(text) if isinstance(error, Py4JJavaError) else []
    if not causes or _EXHAUSTED.search(text):
        return explained(error, where)
    shown = causes[:1] if causes[-1] in causes[0] else (causes[0], causes[-1])
    return StateError(
        f"Spark failed on {where}: {', caused by '.join(cause[:_MAX_CHARACTERS] for cause in shown)}",
        remedy="Check that the tables' files are readable, and for a remote store its address, region and keys",
    )


def _refused(error: PySparkException, where: str) -> Error:
    try:
        lines = str(error.getMessage() if error.getCondition() else error).strip().splitlines()
    except (Py4JError, OSError) as gone:
        return explained(gone, where)
    return SettingsError(f"{where}: {lines[0] if lines else type(error).__name__}")
