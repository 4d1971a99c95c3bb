"""One Kafka Connect worker that runs Debezium's PostgreSQL connector."""

import os
from collections.abc import Iterable, Mapping
from itertools import count

from totalorder.demo.cdc.postgres import USER, Postgres
from totalorder.demo.sequencer import create_topics
from totalorder.local.broker import HOST, free_port
from totalorder.local.jars import jar_paths
from totalorder.local.java import SHORT_RUN, find_java
from totalorder.local.processes import Process, Processes

VERSIONS = ("3.4", "3.7")
"""The Debezium releases in the jar lock."""
_JSON = "org.apache.kafka.connect.json.JsonConverter"
_PARTITIONS = 3


class Connect:
    """A standalone worker. After `kill`, `start` continues from the offsets that it had stored.

    Args:
        processes: The owner of the worker's process and files.
        postgres: The source's server.
        servers: Kafka's bootstrap servers.
        database: The source database.
        prefix: The connector's name, topic prefix and replication slot.
        version: One of VERSIONS.
        schemas: Whether each JSON record includes its schema.
        settings: More connector settings.
    """

    def __init__(
        self,
        processes: Processes,
        postgres: Postgres,
        servers: str,
        *,
        database: str,
        prefix: str,
        version: str = VERSIONS[-1],
        schemas: bool = False,
        settings: Mapping[str, object] | None = None,
    ) -> None:
        self._processes, self._servers, self._prefix, self._numbers = processes, servers, prefix, count()
        self._folder = processes.folder / f"connect-{prefix}"
        plugin = self._folder / "plugins" / "debezium"
        plugin.mkdir(parents=True)
        self._folder.chmod(0o700)  # The settings have the database's password.
        for jar in jar_paths(f"debezium-{version}"):
            (plugin / jar.name).symlink_to(jar)
        self._class_path = os.pathsep.join(map(str, jar_paths("connect")))
        self.offsets = self._folder / "offsets"
        self.url = f"http://{HOST}:{free_port()}"
        """The address of the worker's REST API."""
        self.worker: dict[str, object] = {
            "bootstrap.servers": servers,
            "listeners": self.url,
            **{f"{part}.converter": _JSON for part in ("key", "value")},
            **{f"{part}.converter.schemas.enable": str(schemas).lower() for part in ("key", "value")},
            **{f"{part}.converter.replace.null.with.default": "false" for part in ("key", "value")},
            "offset.storage.file.filename": self.offsets,
            "offset.flush.interval.ms": 2000,
            "plugin.path": plugin.parent,
            "plugin.discovery": "service_load",
        }
        self.connector: dict[str, object] = {
            "name": prefix,
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "slot.name": prefix,
            "database.hostname": HOST,
            "database.port": postgres.port,
            "database.user": USER,
            "database.password": postgres.password,
            "database.dbname": database,
            "topic.prefix": prefix,
            "provide.transaction.metadata": "true",
            "skipped.operations": "none",
            "event.converting.failure.handling.mode": "fail",
            "interval.handling.mode": "string",
            "notification.enabled.channels": "sink",
            "notification.sink.topic.name": f"{prefix}.notification",
            **(settings or {}),
        }
        self.process: Process | None = None

    def create_topics(self, tables: Iterable[str]) -> list[str]:
        """Creates the connector's topics for tables such as "public.orders", and returns their names."""
        partitions = dict.fromkeys(tables, _PARTITIONS) | {"transaction": 1, "notification": 1}
        topics = {f"{self._prefix}.{name}": count for name, count in partitions.items()}
        create_topics(self._servers, topics)
        return list(topics)

    def start(self) -> None:
        """Starts the worker, without waiting for it."""
        files = {self._folder / "worker.properties": self.worker, self._folder / "connector.properties": self.connector}
        for path, settings in files.items():
            path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()), encoding="utf-8")
        java = [find_java().executable, "-Xmx512m", *SHORT_RUN.split(), "-cp", self._class_path]
        command = [*java, "org.apache.kafka.connect.cli.ConnectStandalone", *files]
        self.process = self._processes.start_program(f"{self._prefix}-{next(self._numbers)}", *command)

    def kill(self) -> None:
        """Kills the worker, as in a crash."""
        assert self.process is not None
        self._processes.crash(self.process)
        self.process = None
