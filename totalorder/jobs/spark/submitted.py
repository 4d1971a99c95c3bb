"""Sets up the JVM of spark-submit, which starts before the job can pass it any options."""

import atexit
import contextlib
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from typing import Any

from py4j.protocol import Py4JError, Py4JJavaError
from pyspark import SparkConf, SparkContext
from pyspark.java_gateway import launch_gateway

from totalorder.local.jars import jar_paths

_KAFKA = "org/apache/spark/sql/kafka010/KafkaSourceProvider.class", ("spark-", "kafka-", "commons-pool2-")
_DELTA = "io/delta/tables/DeltaTable.class", ("delta-", "unitycatalog-")
"""A class of each library that lineage needs, and how the names of the library's jars start."""
_LOG4J_OF_SPARK = "org/apache/spark/log4j2-defaults.properties"
_SET_SPARKS_OWN = "org$apache$spark$internal$Logging$$defaultSparkLog4jConfig_$eq"
_DRAIN_S = 5.0
_REBIND_S, _REBIND_PAUSE_S = 30.0, 0.1


@cache
def connect() -> Any:
    """Connects to the JVM and returns py4j's view of it. From now on, a SparkConf has spark-submit's options."""
    gateway: Any = launch_gateway()  # type: ignore[no-untyped-call]
    SparkContext._ensure_initialized(gateway=gateway)
    return gateway.jvm


def option(name: str) -> str | None:
    """Returns a setting that spark-submit was given, or None."""
    connect()
    return SparkConf().get(name)


def add_jars(conf: SparkConf) -> None:
    """Adds the libraries that lineage needs and the JVM lacks. Executors get them through spark.jars."""
    if "io.delta." not in conf.get("spark.sql.extensions", ""):
        return
    jvm = connect()
    loader = jvm.java.lang.Thread.currentThread().getContextClassLoader()
    missing = tuple(name for one, names in (_KAFKA, _DELTA) if loader.getResource(one) is None for name in names)
    if missing and hasattr(loader, "addURL"):
        paths = jar_paths("spark", missing)
        for path in paths:
            loader.addURL(jvm.java.io.File(str(path)).toURI().toURL())
        conf.set("spark.jars", ",".join(filter(None, (conf.get("spark.jars"), *(path.as_uri() for path in paths)))))


def quieten(conf: SparkConf, log4j_file: Path) -> None:
    """Replaces Spark's verbose default logging with `log4j_file`. A configuration of the user's is left unchanged.

    A starting session reloads the defaults if it thinks that they are in use, so this also clears that flag.
    """
    jvm = connect()
    log4j = jvm.org.apache.logging.log4j
    location = str(log4j.LogManager.getContext(False).getConfigLocation())
    if location.endswith(_LOG4J_OF_SPARK) and not conf.contains("spark.log.level"):
        logging = getattr(getattr(jvm.org.apache.spark.internal, "Logging$"), "MODULE$")
        getattr(logging, _SET_SPARKS_OWN)(False)
        log4j.core.config.Configurator.reconfigure(jvm.java.net.URI(log4j_file.as_uri()))


def rebind_ui(context: SparkContext, address: str) -> None:
    """Moves the UI to one address. Spark binds it to all, unless its JVM was started with SPARK_LOCAL_IP."""
    java_context: Any = context._jsc
    if (ui := java_context.sc().ui()).isEmpty():
        return
    for connector in ui.get().serverInfo().get().server().getConnectors():
        connector.setPort(connector.getLocalPort())
        connector.setHost(address)
        connector.stop()
        _listen(connector)


def _listen(connector: Any) -> None:
    """Starts a stopped connector. Its port stays in use until the thread that was accepting connections has woken."""
    deadline = time.monotonic() + _REBIND_S
    while time.monotonic() < deadline:
        with contextlib.suppress(Py4JJavaError):
            connector.start()
            return
        time.sleep(_REBIND_PAUSE_S)
    connector.start()


def capture_stderr(relay: Callable[[Iterable[str]], None]) -> None:
    """Passes the lines of the JVM's System.err to `relay`, in a new thread, until this process exits.

    The JVM writes its log there, and copies the output of its Python workers there. It copies this process's output to
    System.out, so `relay` can log without causing a loop.
    """
    java = connect().java
    folder = tempfile.mkdtemp(prefix="totalorder-log-")
    try:
        os.mkfifo(pipe := os.path.join(folder, "stderr"), 0o600)
        output = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)  # A blocking call would wait for the writer.
        stream = java.io.PrintStream(java.io.FileOutputStream(pipe), True, "UTF-8")
    finally:
        shutil.rmtree(folder)
    os.set_blocking(output, True)

    def read() -> None:
        # The JVM may exit first, which closes the pipe that `relay` logs to.
        with os.fdopen(output, encoding="utf-8", errors="replace") as lines, contextlib.suppress(BrokenPipeError):
            relay(lines)

    reader = threading.Thread(target=read, name="totalorder-spark-log", daemon=True)
    reader.start()
    former = java.lang.System.err
    java.lang.System.setErr(stream)

    exiting = threading.Event()

    def restore() -> None:  # This has its own thread, because a JVM that hangs must not keep this process alive.
        exiting.wait()
        with contextlib.suppress(Py4JError, OSError):
            java.lang.System.setErr(former)
            stream.close()

    def finish() -> None:
        exiting.set()
        reader.join(_DRAIN_S)

    threading.Thread(target=restore, name="totalorder-spark-log-end", daemon=True).start()
    atexit.register(finish)
