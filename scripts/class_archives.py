"""Records the classes that the broker and Spark load in a short run, so that later JVMs start sooner.

See totalorder/local/class_archives.py. It does nothing if the archives are from this Java and these jars.
"""

import hashlib
import logging
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import get_args

import structlog

from totalorder.errors import Error
from totalorder.local.class_archives import QUIET, Program, archive_path
from totalorder.local.jars import jar_paths, spark_home
from totalorder.local.java import SHORT_RUN, find_java

_STAMP = archive_path("spark").with_name("stamp")
_TIMEOUT_S = 300.0


def fingerprint() -> str:
    """Hashes what a JVM compares before it uses an archive."""
    paths = [find_java().path / "lib" / "modules", *sorted((spark_home() / "jars").iterdir())]
    paths += [path for name in ("broker", "spark", "fastfs") for path in jar_paths(name)]
    return hashlib.sha256(repr([(path, path.stat().st_mtime) for path in paths]).encode()).hexdigest()


def record(folder: Path) -> None:
    """Orders one event and writes its lineage. Each JVM writes its archive to `folder` when it exits."""
    from totalorder.config import make_settings
    from totalorder.jobs.spark.session import stop_session
    from totalorder.kafka.kafka_python import clients
    from totalorder.local.broker import LocalBroker
    from totalorder.sinks.runner import SPARK, Lineage
    from totalorder.sinks.session import QUICK, start_delta_session
    from totalorder.sinks.settings import LineageSettings
    from totalorder.streaming.runner import Sequencer
    from totalorder.subscriber import Subscriber

    os.environ["JDK_JAVA_OPTIONS"] = f'"-XX:ArchiveClassesAtExit={folder / "broker"}" {QUIET}'
    with LocalBroker() as broker:
        del os.environ["JDK_JAVA_OPTIONS"]
        servers = broker.bootstrap_servers
        with clients.admin(servers) as admin:
            admin.create_topics({"events": {"num_partitions": 1}})
            admin.wait_for_topics(["events"])
        options = f'{SHORT_RUN} "-XX:ArchiveClassesAtExit={folder / "spark"}" {QUIET}'
        spark = start_delta_session("classes", SPARK | QUICK | {"spark.driver.extraJavaOptions": options})
        try:
            job = make_settings(topics=["events"], bootstrap_servers=servers, checkpoint_dir=str(folder / "job"))
            with (
                Sequencer(job, spark=spark),
                Subscriber(
                    ["events"], id="s", domain=job.domain, bootstrap_servers=servers, start_timeout_s=_TIMEOUT_S
                ) as subscriber,
                clients.producer(servers) as producer,
            ):
                producer.send("events", b"event")
                subscriber.poll(_TIMEOUT_S)
            tables = LineageSettings(tables=str(folder / "tables"), bootstrap_servers=servers)
            with Lineage(tables, until_caught_up=True, spark=spark.newSession()) as lineage:
                lineage.wait(_TIMEOUT_S)
        finally:
            stop_session(spark, _TIMEOUT_S)  # Writing the archive takes a minute on a slow machine.


def install(archive: Path, program: Program) -> None:
    """Moves an archive into place unless it is incomplete, which would crash every JVM that uses it."""
    command = [str(find_java().executable), f"-XX:SharedArchiveFile={archive}", "-version"]
    subprocess.run(command, cwd=archive.parent, capture_output=True, timeout=_TIMEOUT_S, check=True)
    with archive.open("rb") as file:
        os.fsync(file)
    archive.replace(archive_path(program))


def main() -> None:
    wanted = fingerprint()
    if _STAMP.exists() and _STAMP.read_text() == wanted:
        return
    print("set-up: recording the classes of Kafka and Spark, so that they start sooner (2 min)", file=sys.stderr)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    _STAMP.parent.mkdir(parents=True, exist_ok=True)
    for program in get_args(Program):
        archive_path(program).unlink(missing_ok=True)
    with tempfile.TemporaryDirectory(dir=_STAMP.parent) as folder:
        try:
            record(Path(folder))
            for program in get_args(Program):
                install(Path(folder, program), program)
        except (Error, OSError, subprocess.SubprocessError) as error:
            print(f"set-up: continuing without class archives: {error}", file=sys.stderr)
    _STAMP.write_text(wanted)


if __name__ == "__main__":
    main()
