"""Tests whether the sequencer could run with its settings, for `totalorder check`. It changes nothing."""

import contextlib
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

from totalorder.common.text import did_you_mean, few
from totalorder.config import Settings
from totalorder.errors import EnvironmentProblem, Error, SettingsError
from totalorder.jobs.storage.files import FileStore
from totalorder.jobs.topics import own_topics, permissions
from totalorder.jobs.topics.topic_admin import TopicAdmin, creation_problems
from totalorder.kafka.config import spark_options
from totalorder.kafka.connection.broker import MIN_KAFKA, Connector
from totalorder.kafka.connection.protocol import LIST_OFFSETS, METADATA
from totalorder.settings.control_keys import read_signatures
from totalorder.streaming.checkpoint.directory import read_checkpoint
from totalorder.streaming.driver import log_reader, preflight

Status = Literal["ok", "warning", "failed", "skipped"]
OpenStore = Callable[[], contextlib.AbstractContextManager[FileStore]]
_NAMED = 10


class Finding(NamedTuple):
    """One result of one check."""

    check: str
    status: Status
    text: str


@dataclass
class Diagnosis:
    """The findings, the own topics that do not exist yet, and the ACLs of each role."""

    findings: list[Finding] = field(default_factory=list)
    topics: list[own_topics.NewTopic] = field(default_factory=list)
    acls: dict[str, list[permissions.Acl]] = field(default_factory=dict)
    lacks_permission: bool = False
    """Whether a check failed because of the ACLs."""

    @property
    def failures(self) -> int:
        """The number of findings that would stop the job."""
        return sum(finding.status == "failed" for finding in self.findings)


def diagnose(settings: Settings, open_store: OpenStore) -> Diagnosis:
    """Runs every check that is possible. `open_store` opens the checkpoint without locking or creating it."""
    return _Checks(settings, open_store).run()


class _Checks:
    """Runs the checks in order. A failure skips only the checks that depend on it."""

    def __init__(self, settings: Settings, open_store: OpenStore) -> None:
        self._settings, self._open_store = settings, open_store
        self._found = Diagnosis()
        self._events = set(settings.topics)
        self._to_create = set(settings.own_topics.own())
        self._allowed: Mapping[str, frozenset[str] | None] = {}

    def run(self) -> Diagnosis:
        """See `diagnose`."""
        settings, admin = self._settings, None
        with contextlib.ExitStack() as stack:
            with self._check("connection"):
                admin = stack.enter_context(contextlib.closing(TopicAdmin(settings)))
                self._connection(admin)
            for name, check in (("permissions", self._permissions), ("topics", self._topics)):
                with self._check(name):
                    check(admin) if admin else self._add(name, "skipped", "There is no connection")
            if settings.control_key_file:
                with self._check("control keys"):
                    read_signatures(settings.control_key_file, settings.domain)
                    self._add("control keys", "ok", f"{settings.control_key_file} is valid")
            with self._check("checkpoint"):
                self._checkpoint(admin)
        if admin is None:
            planned = own_topics.own_topics(settings)
            self._found.topics = [own_topics.replicated(settings, new, own_topics.MAX_REPLICAS) for new in planned]
        self._found.acls = permissions.acls(settings, self._events, self._to_create)
        return self._found

    def _add(self, check: str, status: Status, text: str) -> None:
        self._found.findings.append(Finding(check, status, text))

    def _add_missing_permission(self, check: str, text: str) -> None:
        self._found.lacks_permission = True
        self._add(check, "failed", text)

    def _has_failed(self, *checks: str) -> bool:
        return any(found.status == "failed" and found.check in checks for found in self._found.findings)

    @contextlib.contextmanager
    def _check(self, name: str) -> Iterator[None]:
        try:
            yield
        except permissions.MissingPermission as error:
            self._add_missing_permission(name, str(error))
        except Error as error:
            self._add(name, "failed", str(error))

    def _connection(self, admin: TopicAdmin) -> None:
        """Connects to every broker at its advertised address, which also checks its version."""
        settings, brokers = self._settings, admin.brokers()
        connector = Connector(settings.bootstrap_servers, settings.kafka)
        versions = set()
        for number, address in sorted(brokers.items()):
            try:
                with closing(connector.open(address, settings.broker_timeout_s)) as wire:
                    for api in (METADATA, LIST_OFFSETS):
                        wire.version(api)
                versions.add(admin.version(number))
            except Error as error:
                self._add(
                    "broker version" if isinstance(error, EnvironmentProblem) else "connection", "failed", str(error)
                )
        if self._has_failed("connection", "broker version"):
            return
        spark_options(settings.kafka)  # Spark's client accepts fewer keys than the others.
        count = "1 broker" if len(brokers) == 1 else f"{len(brokers)} brokers"
        protocol = settings.kafka.get("security.protocol", "PLAINTEXT")
        self._add("connection", "ok", f"{count} at {settings.bootstrap_servers} ({protocol})")
        self._add("broker version", "ok", f"The protocol of Kafka {min(versions)}; the minimum is {MIN_KAFKA}")

    def _permissions(self, admin: TopicAdmin) -> None:
        settings = self._settings
        self._events |= admin.selected_ids().keys()
        self._allowed = admin.operations(self._events | settings.own_topics.own())
        self._to_create -= {name for name, found in self._allowed.items() if found != frozenset()}
        needed = permissions.acls(settings, self._events)["sequencer"]
        for acl in permissions.lacking(needed, self._allowed):
            text = f"Missing permission: {', '.join(acl.operations)} on topic {few(acl.topics, _NAMED)}"
            self._add_missing_permission("permissions", text)
        if unknown := sorted(name for name, found in self._allowed.items() if found is None):
            self._add("permissions", "warning", f"The broker does not report permissions for {few(unknown, _NAMED)}")
        elif not self._has_failed("permissions"):
            self._add("permissions", "ok", "This user has the sequencer's permissions on the topics that exist")

    def _topics(self, admin: TopicAdmin) -> None:
        settings, present = self._settings, admin.names()
        missing = [new for new in own_topics.own_topics(settings) if new.name in self._to_create]
        creations = admin.validate(missing)
        self._found.topics = [creation.topic for creation in creations]
        if forbidden := [creation.topic.name for creation in creations if creation.is_forbidden]:
            text = f"Missing permission: Create on topic {', '.join(forbidden)}. Grant it, or create the topics below"
            self._add_missing_permission("topics", text)
        problems = creation_problems(creation for creation in creations if not creation.is_forbidden)
        readable = {name for name, found in self._allowed.items() if found is None or "DESCRIBE_CONFIGS" in found}
        problems += own_topics.own_problems(settings, admin.facts(readable & settings.own_topics.own()))
        for problem in problems:
            self._add("topics", "failed", problem)
        if settings.own_topics.own() & self._allowed.keys() <= readable:
            for warning in admin.warnings():
                if warning not in problems:
                    self._add("topics", "warning", warning)
        # Whether a missing event topic stops the job depends on the checkpoint, so that check decides.
        for name in sorted(self._events - self._allowed.keys()):
            self._add("topics", "warning", f"Topic does not exist: {name}. {did_you_mean(name, present)}".rstrip())
        for name, problem in admin.reserved.items():
            self._add("topics", "warning", f"The job will leave out {name}: {problem}")
        if not self._events - {settings.own_topics.services}:
            self._add("topics", "warning", f"No topic matches the pattern {settings.topic_pattern} yet")
        if not self._has_failed("topics"):
            state = f"The job will create {len(missing)} internal topics" if missing else "The internal topics exist"
            self._add("topics", "ok", state)

    def _checkpoint(self, admin: TopicAdmin | None) -> None:
        settings, where = self._settings, self._settings.checkpoint_dir
        if settings.checkpoint_is_local:
            _require_writable(Path(where))
        with self._open_store() as store:
            checkpoint = read_checkpoint(store, where)
        state = f"{where} is new" if checkpoint.record is None else f"{where} can be read"
        if admin is None or self._has_failed("connection", "broker version", "permissions", "topics"):
            self._add("checkpoint", "skipped", f"{state}, but was not compared with Kafka")
            return
        recorded = set(checkpoint.record.topic_ids if checkpoint.record else ())
        found = admin.facts(settings.own_topics.own() | self._events | recorded)
        facts = log_reader.preflight_facts(settings, found, checkpoint)
        preflight.check(settings, facts)
        for problems in preflight.validate_selected(settings, facts)[1].values():
            self._add("topics", "warning", f"The job will leave out a topic. {'. '.join(problems)}")
        for name in preflight.selected(settings, facts):
            if (risk := preflight.compaction_risk(facts.topics[name])) is not None:
                self._add("topics", "warning", f"Event topic {name} is compacted, and its {risk}")
            for problem in own_topics.unsupported_type(name, facts.topics[name].configs):
                self._add("topics", "warning", problem)
        self._add("checkpoint", "ok", f"{state} and agrees with the settings and with Kafka")


def _require_writable(directory: Path) -> None:
    """Raises SettingsError unless the directory, or else its nearest existing parent, can be written."""
    nearest = next(path for path in (directory, *directory.absolute().parents) if os.path.lexists(path))
    if not nearest.is_dir() or not os.access(nearest, os.R_OK | os.W_OK | os.X_OK):
        raise SettingsError(
            f"Checkpoint cannot be written: {nearest} is not a directory that this user can write to",
            remedy="Choose another checkpoint_dir, or change the permissions",
        )
