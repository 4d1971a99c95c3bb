"""Starts and stops the job's Spark session and the JVM that it runs in."""

import contextlib
import os
import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from importlib.resources import files
from pathlib import Path
from typing import Any

import structlog
from py4j.protocol import Py4JError
from pyspark import SparkConf, SparkContext
from pyspark.errors import PySparkException, PySparkRuntimeError
from pyspark.java_gateway import launch_gateway
from pyspark.sql import SparkSession

from totalorder.common.interrupts import interrupts_kept, own_interrupt
from totalorder.config import Settings
from totalorder.errors import EnvironmentProblem, Error
from totalorder.jobs.spark import cores, environment, host, pack, pinned, submitted, supplied
from totalorder.jobs.spark.log_forwarding import relayed, without_dismissals
from totalorder.jobs.spark.scratch import Scratch
from totalorder.jobs.spark.storage import check_location
from totalorder.jobs.spark.supplied import apply as apply
from totalorder.jobs.spark.worker_errors import text_of
from totalorder.kafka.config import aws_region
from totalorder.local.class_archives import archive_options
from totalorder.local.jars import jar_paths, spark_java, temporary_dir
from totalorder.local.java import QUICK_COMPILER
from totalorder.local.spark_versions import connect_refused, spark_version

KEPT_PROGRESS = 128
"""How many finished batches Spark remembers: about six seconds' worth at the highest rate. If the driver pauses for
longer between two reads, it misses some batches and does not learn which topics they retired.
"""


STOP_TIMEOUT_MS = 30_000
LOOPBACK = "127.0.0.1"
_JAVA_END_S = 30
_STOP_POLL_S = 0.1
_LAST_LINES = 3
_NOISE = re.compile(
    r"^(WARNING: Using incubator modules|Setting default log level|To adjust logging level|Using Spark's default)"
    r"|^WARNING: package sun\.security\.action not in java\.base"  # Spark opens a package that Java 25 lacks.
    r"|Streaming TransformWithStateInPandas Python worker"
    r"|^Deleted \d+ files and directories in a total of"  # Delta's VACUUM
    r"|SparkConf: Note that spark\.local\.dir will be overridden"  # The job sets it only with a local master.
    r"|SQLConf: The SQL config 'spark\.sql\.parser\.escapedStringLiterals' has been"  # The jobs pin its default.
    r"|DAGScheduler: Failed to cancel job group"  # A query that stops between two stages has no job to cancel.
    # Stopping a query interrupts the threads that serve its state to Python.
    r'|^Exception in thread "state[^"]*" java\.(nio\.channels\.\w*Closed?\w*|lang\.Interrupted)Exception'
    r"|^\s+at \S+\(|^\s*\.\.\. \d+ more$"
    # Stopping during a batch aborts its tasks. Any other cause of an abort is logged on a separate line.
    r"|ERROR Utils: Aborting task$|^org\.apache\.spark\.TaskKilledException: .*SPARK_JOB_CANCELLED.* was stopped"
    r"|^org\.apache\.kafka\.common\.errors\.InterruptException: Flush interrupted"
)
_FRAME = re.compile(r"\s+at \S+\(|\s*\.\.\. \d+ more$")
_CHECKPOINTS = "org.apache.spark.sql.execution.streaming" + (".checkpointing" if spark_version() >= (4, 1) else "")
_BARE_FILES = "com.globalmentor.apache.hadoop.fs.BareLocalFileSystem"
_PROGRESS = "spark.sql.streaming.numRecentProgressUpdates"
_HADOOP = "spark.hadoop."
_ADD_DEFAULTS = (
    "org.apache.hadoop.hdfs.HdfsConfiguration",
    "org.apache.hadoop.mapred.JobConf",
    "org.apache.hadoop.yarn.conf.YarnConfiguration",
)
_PATH_LISTS = {"spark.jars": ",", "spark.driver.extraClassPath": os.pathsep}
"""The settings that list jars, with their separators. The user's entries are added to the job's."""
_JAVA_OPTIONS = "spark.driver.extraJavaOptions"
# A small batch leaves 20 MB of garbage, and a collection costs the same no matter how many batches it cleans up after.
# The data of large batches survives collections, and full collections take a tenth of the time while the heap grows
# (ADR 9). The heap therefore starts at its maximum size.
_COLLECTOR = "-XX:+UseParallelGC -XX:NewSize=256m -XX:InitialRAMPercentage=100"
_RARE_BATCHES_MS = 1_000
"""With a trigger this long, the optimizing compiler uses more CPU time than all the code that it compiles."""
_LOG4J_FILE = Path(str(files("totalorder") / "data" / "spark-log4j2.properties"))
_ROCKSDB = "org.apache.spark.sql.execution.streaming.state.RocksDBStateStoreProvider"
_SCRATCH: dict[int, Scratch] = {}
"""The temporary directory of each JVM that this process has started, by its process id."""


class StartStopped(Error):
    """A stop was requested while Spark was starting. Its JVM has exited."""

    def __init__(self) -> None:
        super().__init__("A stop was requested while Spark was starting", remedy="Start again. No batch has run")


def start_session(
    settings: Settings,
    *,
    beside: SparkSession | None = None,
    inherited_fd: int | None = None,
    stopping: threading.Event | None = None,
) -> SparkSession:
    """Starts a session: beside the given one or the platform's, in spark-submit's JVM, or else in a new JVM.

    A new JVM runs in its own process session, so that Ctrl-C and signals to the process group reach only Python, which
    then stops it gracefully. The JVM also exits when this process does, because its standard input closes. It inherits
    `inherited_fd`, the checkpoint lock. Raises StartStopped if `stopping` is set while it starts.
    """
    region = aws_region(settings.bootstrap_servers, settings.kafka)
    if (running := beside or supplied.find()) is not None:
        spark = supplied.isolated(running, settings.spark)
    elif is_submitted():
        spark = _joined(settings)
    else:
        spark = _launched(settings, inherited_fd, stopping or threading.Event())
    if region is not None:  # For OAUTHBEARER, AWS's Java library does not derive the region from the brokers' names.
        jvm: Any = spark.sparkContext._jvm
        jvm.java.lang.System.setProperty("aws.region", region)
    return spark


def prepare(master: str, spark: Mapping[str, str] = {}, **locations: str) -> None:
    """Prepares the environment for a session. Call it before creating anything.

    Args:
        master: The job's `master` setting.
        spark: The job's Spark settings.
        **locations: The settings that name a directory or URI which all nodes use, such as `checkpoint_dir`.

    Raises:
        EnvironmentProblem: Spark cannot run in this environment.
        SettingsError: A location, the parallelism or the socket directory cannot work.
    """
    master = spark.get("spark.master") or given_option("spark.master") or master
    mode, remote = (spark.get(name) or given_option(name) for name in ("spark.api.mode", "spark.remote"))
    if master.startswith("sc:") or remote or (mode or "").lower() == "connect":
        raise connect_refused("the master, spark.remote or spark.api.mode asks for it")
    if not is_hosted():
        host.check(own_tmpdir="-Djava.io.tmpdir=" in spark.get(_JAVA_OPTIONS, ""))
        environment.prepare(local=is_local(master))
    pack.check_release(given_option(pack.PACKED_FOR))
    cores.check_parallelism(spark.get(cores.PARALLELISM, given_option(cores.PARALLELISM)))
    host.check_socket_dir(spark.get(host.SOCKET_DIR) or given_option(host.SOCKET_DIR))
    for setting, location in locations.items():
        check_location(setting, location, master)


def _joined(settings: Settings) -> SparkSession:
    """Creates the session in spark-submit's JVM."""
    jvm = submitted.connect()
    submitted.capture_stderr(_relay)
    conf = _conf(settings)
    submitted.quieten(conf, _LOG4J_FILE)
    _log_in(jvm)
    submitted.add_jars(conf)
    if is_local(conf.get("spark.master", "local") or ""):
        environment.leave_out(("PYSPARK_PYTHON",))
        _stay_within(conf)
        if not conf.contains("spark.local.dir"):  # A local executor copies the jars there.
            conf.set("spark.local.dir", str(Scratch(jvm.java.lang.System.getProperty("java.io.tmpdir")).path))
    os.environ.setdefault("PYSPARK_PYTHON", sys.executable)
    with own_interrupt():  # A SparkContext installs its own SIGINT handler, which would abort the start-up.
        _adopt(context := SparkContext.getOrCreate(conf))
    if conf.get("spark.driver.bindAddress") == conf.get("spark.driver.host") == LOOPBACK:
        submitted.rebind_ui(context, LOOPBACK)
    return SparkSession.builder.config(conf=conf).getOrCreate()


def _launched(settings: Settings, inherited_fd: int | None, stopping: threading.Event) -> SparkSession:
    """Starts a JVM and creates the session in it."""
    prepare(settings.master, settings.spark)
    os.environ["JAVA_HOME"] = str(spark_java().path)
    scratch = Scratch(temporary_dir())
    conf, last_lines = _conf(settings, scratch.path), deque[str](maxlen=_LAST_LINES)
    conf.set(_JAVA_OPTIONS, " ".join((*map(_quoted, archive_options("spark")), conf.get(_JAVA_OPTIONS, ""))))
    # Without an address, Spark looks up this machine's name, which a container often cannot resolve.
    address = {"SPARK_LOCAL_IP": LOOPBACK} if is_local(_master(settings)) else {}
    # An exception while pyspark launches the JVM would leave the JVM running.
    with interrupts_kept() as obey, host.exported(host.variables() | address):
        gateway = _launch(conf, [fd for fd in (scratch.fd, inherited_fd) if fd is not None], last_lines)
        _SCRATCH[gateway.proc.pid] = scratch
    try:
        obey()
        with own_interrupt(), _interruptible(gateway.proc, stopping):
            _log_in(gateway.jvm)
            context = SparkContext(conf=conf, gateway=gateway)
            _adopt(context)
            spark = SparkSession(context)
            if settings.checkpoint_is_local and is_local(_master(settings)):
                _forget_hadoop_defaults(spark)
    except BaseException:
        _end(gateway, gateway.proc)  # Otherwise the JVM would keep running and hold the lock.
        raise
    return spark


def given_option(name: str) -> str | None:
    """Returns a setting of the supplied session or of spark-submit, or None."""
    if (spark := supplied.find()) is not None:
        return spark.sparkContext.getConf().get(name)
    return submitted.option(name) if is_submitted() else None


def given_name() -> str | None:
    """Returns the application's name if spark-submit was given one. Its default is the name of the script."""
    name = submitted.option("spark.app.name") if is_submitted() else None
    return None if name == os.path.basename(sys.argv[0]) else name


def _master(settings: Settings) -> str:
    return settings.spark.get("spark.master") or given_option("spark.master") or settings.master


def _log_in(jvm: Any) -> None:
    """Tells Hadoop the name of a user who has no entry in /etc/passwd. Its own login would fail."""
    if user := host.nameless_user():
        users = jvm.org.apache.hadoop.security.UserGroupInformation
        if not users.isSecurityEnabled():
            users.setLoginUser(users.createRemoteUser(user))


def _adopt(context: Any) -> None:
    supplied.OWN.add(context)
    # pyspark's accumulator server would print a traceback when the JVM exits. The job reports that itself.
    context._accumulatorServer.handle_error = lambda *_: None


@contextlib.contextmanager
def _interruptible(java: subprocess.Popen[bytes], stopping: threading.Event) -> Iterator[None]:
    """Terminates the JVM as soon as `stopping` is set, and raises StartStopped instead of the resulting error.

    The JVM holds no data yet. It gets SIGTERM instead of SIGKILL so that it removes its temporary directories.
    """
    is_over = threading.Event()

    def watch() -> None:
        while not is_over.is_set():
            if stopping.wait(_STOP_POLL_S):
                java.terminate()
                return

    watcher = threading.Thread(target=watch, name="totalorder-start", daemon=True)
    watcher.start()
    try:
        yield
    except Exception as error:
        if stopping.is_set():
            raise StartStopped from error
        raise
    finally:
        is_over.set()
        watcher.join()
    if stopping.is_set():
        raise StartStopped


def _conf(settings: Settings, tmpdir: Path | None = None) -> SparkConf:
    return SparkConf().setAll(list(static_conf(settings, tmpdir).items()))


def _launch(conf: SparkConf, fds: list[int], last_lines: deque[str]) -> Any:
    """Starts the JVM and returns its gateway. Its output is logged, and the last lines are kept in `last_lines`."""
    for fd in fds:
        os.set_inheritable(fd, True)
    output, written = os.pipe()
    lines = _remembered(output, last_lines)
    reader = threading.Thread(target=_relay, args=(lines,), name="totalorder-spark-log", daemon=True)
    reader.start()
    try:
        with os.fdopen(written, "wb") as stdout:
            process = {"start_new_session": True, "stdout": stdout, "stderr": subprocess.STDOUT}
            return launch_gateway(conf, popen_kwargs=process | {"pass_fds": fds})  # type: ignore[no-untyped-call]
    except PySparkRuntimeError as error:
        reader.join(_JAVA_END_S)
        raise _not_started(last_lines) from error


def _remembered(output: int, last_lines: deque[str]) -> Iterator[str]:
    with os.fdopen(output, encoding="utf-8", errors="replace") as lines:
        for line in lines:
            if not _FRAME.match(line):
                last_lines.append(line.strip())
            yield line


def _not_started(last_lines: Iterable[str]) -> EnvironmentProblem:
    variables = environment.in_effect()
    return EnvironmentProblem(
        f"Spark's JVM did not start: {' / '.join(last_lines) or 'it printed nothing'}",
        remedy=f"Check these environment variables: {variables}" if variables else "Check the --spark settings",
    )


def _forget_hadoop_defaults(spark: SparkSession) -> None:
    """Removes all Hadoop settings except those given as `spark.hadoop.…`.

    Every batch broadcasts all of them, and hundreds concern stores and clusters that a local job does not use (ADR 9).
    """
    jvm: Any = spark.sparkContext._jvm
    for name in _ADD_DEFAULTS:  # Loading one of these classes later would add its defaults to every configuration.
        jvm.java.lang.Class.forName(name)
    hadoop: Any = spark._jsparkSession.sparkContext().hadoopConfiguration()
    hadoop.clear()
    hadoop.set("fs.AbstractFileSystem.file.impl", "org.apache.hadoop.fs.local.LocalFs")
    for key, value in spark.sparkContext.getConf().getAll():
        if key.startswith(_HADOOP):
            hadoop.set(key.removeprefix(_HADOOP), value)


def _stay_within(conf: SparkConf) -> None:
    """Binds the driver to loopback unless an address was given, because no other machine has to reach it."""
    if "SPARK_LOCAL_IP" not in os.environ:
        for name in ("spark.driver.host", "spark.driver.bindAddress"):
            conf.setIfMissing(name, LOOPBACK)


def _relay(lines: Iterable[str]) -> None:
    """Logs the output of the JVM and its Python workers, without the known noise."""
    log = structlog.get_logger()
    for line in without_dismissals(lines):
        if line.strip() and not relayed(line, log) and not _NOISE.search(line):
            log.warning("spark", line=line.rstrip())


def static_conf(settings: Settings, tmpdir: Path | None = None) -> dict[str, str]:
    """Returns the settings that a Spark session must start with. Options given to spark-submit are left unchanged."""
    own = _own_conf(settings)
    conf = own | dict(settings.spark)
    for name, separator in _PATH_LISTS.items():
        if name in own and name in settings.spark:
            conf[name] = own[name] + separator + settings.spark[name]
    if not is_submitted():
        options = map(_quoted, (f"-Dlog4j2.configurationFile={_LOG4J_FILE}", *host.java_options(tmpdir)))
        tuning = f"{_COLLECTOR} {QUICK_COMPILER}" if settings.spark_trigger_ms >= _RARE_BATCHES_MS else _COLLECTOR
        conf[_JAVA_OPTIONS] = " ".join((*options, settings.spark.get(_JAVA_OPTIONS, tuning)))
    return conf


def _quoted(option: str) -> str:
    """Quotes a JVM option for Spark's launcher, if it has a character that the launcher would interpret."""
    escaped = re.sub(r'(["\\])', r"\\\1", option)
    return f'"{escaped}"' if re.search(r"""[\s"'\\]""", option) else option


def _own_conf(settings: Settings) -> dict[str, str]:
    conf = {
        "spark.ui.showConsoleProgress": "false",
        "spark.python.daemon.module": "totalorder.streaming.daemon",
    } | host.socket_conf(local=is_local(_master(settings)))
    if not is_local(_master(settings)) and (region := aws_region(settings.bootstrap_servers, settings.kafka)):
        conf["spark.executorEnv.AWS_REGION"] = region
    name = {"spark.app.name": given_name() or f"totalorder {settings.domain}"}
    if is_submitted():
        return {key: value for key, value in conf.items() if submitted.option(key) is None} | name
    conf |= name | {"spark.master": settings.master, "spark.ui.enabled": "false"}
    jars = [str(path) for path in jar_paths("spark")]
    if not is_local(_master(settings)):
        return conf | {"spark.jars": ",".join(jars)}
    if uses_bare_files(settings):
        jars += [str(path) for path in jar_paths("fastfs")]
        conf["spark.hadoop.fs.file.impl"] = _BARE_FILES
    return conf | {
        "spark.driver.extraClassPath": os.pathsep.join(jars),
        "spark.driver.host": LOOPBACK,
        "spark.driver.bindAddress": LOOPBACK,
    }


def query_conf(settings: Settings) -> dict[str, str]:
    """Returns the query's settings. A checkpoint's first run fixes the shuffle partitions and the state provider."""
    conf = {
        "spark.sql.streaming.stateStore.providerClass": _ROCKSDB,
        "spark.sql.streaming.stateStore.rocksdb.changelogCheckpointing.enabled": "true",
        # Spark pools workers by their environment, and the source's reader has this setting in its own. With matching
        # environments, one worker reads and stamps every batch. Otherwise three workers would take turns.
        "spark.sql.execution.pyspark.udf.simplifiedTraceback.enabled": "false",
        # With the default of one state snapshot every ten batches, snapshots take a tenth of a task's time.
        "spark.sql.streaming.stateStore.minDeltasForSnapshot": "50",
        # The source itself blocks until data arrives.
        "spark.sql.streaming.pollingDelay": "1ms",
        "spark.sql.streaming.stopTimeout": str(STOP_TIMEOUT_MS),
        "spark.sql.session.timeZone": "UTC",
        # Whole-stage code would be generated and compiled again for every batch.
        "spark.sql.codegen.wholeStage": "false",
        # Generating code takes about 20 ms per batch, and a batch has only a few rows.
        "spark.sql.codegen.factoryMode": "NO_CODEGEN",
        # Spark renders the plan of every batch for the UI, at this level of detail.
        "spark.sql.ui.explainMode": "simple",
    }
    if uses_bare_files(settings):
        conf["spark.sql.streaming.checkpointFileManagerClass"] = f"{_CHECKPOINTS}.FileSystemBasedCheckpointFileManager"
    conf |= {key: value for key, value in settings.spark.items() if key.startswith("spark.sql.")}

    own = {"spark.sql.shuffle.partitions": "1", _PROGRESS: str(KEPT_PROGRESS)}
    return pinned.with_pins(conf, pinned.EVERY_SESSION | pinned.DIALECT | pinned.CHECKPOINT | own)


def is_local(master: str) -> bool:
    """Returns whether the driver and executors run in one process, and so share a class path and a disk."""
    return master.startswith("local") and not master.startswith("local-cluster")


def uses_bare_files(settings: Settings) -> bool:
    """Returns whether checkpoint files are written without forking a process for each. That needs the lock."""
    if settings.fast_checkpoint_fs is not None:
        return settings.fast_checkpoint_fs
    return settings.checkpoint_is_local and not is_hosted() and is_local(_master(settings))


def is_hosted() -> bool:
    """Returns whether the JVM belongs to spark-submit or to a supplied session."""
    return is_submitted() or supplied.find() is not None


def is_observed(spark: SparkSession) -> bool:
    """Returns whether a UI or a platform's listeners may show the progress of the session's queries."""
    return isinstance(spark, supplied.Isolated) or is_submitted() or spark.sparkContext.uiWebUrl is not None


def is_submitted() -> bool:
    """Returns whether this process runs under spark-submit, which then owns the JVM and sets its class path."""
    return "PYSPARK_GATEWAY_PORT" in os.environ


def stop_session(spark: SparkSession, timeout_s: float = _JAVA_END_S) -> None:
    """Stops Spark, and waits for the JVM to exit if this process started it. It is killed after `timeout_s`.

    The context of a supplied session keeps running.
    """
    if isinstance(spark, supplied.Isolated):
        return
    gateway: Any = SparkContext._gateway
    process = getattr(gateway, "proc", None)
    try:
        spark.stop()
    except (Py4JError, PySparkException, OSError) as error:  # The JVM has already exited or is exiting.
        structlog.get_logger().warning("while stopping Spark", error=text_of(error)[:200])
    finally:
        if process is not None:
            _end(gateway, process, timeout_s)


@contextlib.contextmanager
def quietly(step: str, log: Any = None) -> Iterator[None]:
    """Runs a shutdown step and logs any error, so that it neither hides an earlier error nor skips later steps."""
    try:
        yield
    except Exception as error:
        with contextlib.suppress(OSError):
            (log or structlog.get_logger()).warning("while stopping", step=step, error=text_of(error)[:200])


def _end(gateway: Any, process: Any, timeout_s: float = _JAVA_END_S) -> None:
    with contextlib.suppress(Py4JError, OSError):
        gateway.shutdown()
    process.stdin.close()
    try:
        process.wait(timeout_s)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()
    if (scratch := _SCRATCH.pop(process.pid, None)) is not None:
        scratch.remove()
    SparkContext._gateway = None
    SparkContext._jvm = None
