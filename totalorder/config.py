"""The sequencer's settings, as one typed and frozen model.

Flags override environment variables (`TOTALORDER_…`), which override the TOML file. An invalid setting raises a
SettingsError with the setting's name, the reason and a remedy. For an unknown key it suggests the closest known one.
"""

import json
import os
import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from datetime import date
from difflib import get_close_matches
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, get_args

from pydantic import BaseModel, ConfigDict, Field, ValidationError, ValidationInfo, field_validator, model_validator
from pydantic_settings import (
    BaseSettings,
    InitSettingsSource,
    NoDecode,
    PydanticBaseSettingsSource,
    SettingsConfigDict,
)

from totalorder.common.user_input import expand_home, expand_locations
from totalorder.errors import SettingsError
from totalorder.kafka.topic_names import is_topic_name
from totalorder.sequencer.wire.limits import MAX_STAMPS_PARTITIONS
from totalorder.sequencer.wire.names import DomainTopics
from totalorder.settings.config_file import CLIENT_TABLES, leaves, read_tables, too_deep
from totalorder.settings.starting_offsets import parse_starting_offsets

ENV_PREFIX = "TOTALORDER_"
DAY_MS = 86_400_000
_OTHER_VARIABLES = ("cache", "ivy_settings", "to_bootstrap_servers", "to_kafka_config")
"""Options that exist only as environment variables, and an export's settings that resemble those of the jobs."""
REMOVED = ("shards", "reading_tasks")
"""The sequencer's settings that earlier releases had."""
_TYPO_SIMILARITY = 0.8
"""The similarity at which a name counts as a typo. It allows two swapped letters in the shortest, five-letter name."""

_PATHS = ("checkpoint_dir", "control_key_file", "tables")
_THOUSANDS = re.compile(r"[1-9]\d{0,2}\.000")
"""A whole number with either three decimals or a thousands separator. Other numbers with separators are not whole."""
_CLIENT_VARIABLE = re.compile(
    r"(?P<kafka>security_protocol|sasl_mechanism|kafka_(?:ssl|sasl)_.+|kafka__[^.]+"
    r"|kafka_(?:acks|retries|(?:batch|bootstrap|buffer|client|compression|connections|delivery|enable|fetch|group"
    r"|isolation|linger|max|message|metadata|receive|reconnect|request|retry|security|send|socket)_.+))"
    r"|(?P<spark>spark__[^.]+|spark_(?:master|(?:app|cores|databricks|default|driver|dynamicallocation|eventlog"
    r"|executor|hadoop|jars|kubernetes|local|memory|network|python|shuffle|spark|sql|task|ui|yarn)_.+))"
)
"""Variable names that look like a single Kafka or Spark setting."""
_SERVICE_LINK = re.compile(r".+_(?:service_host|service_port(?:_.+)?|port_\d+_.+)|.+_(?:bootstrap|driver|ui|app)_port")
"""Variables that Kubernetes defines for a service with a name such as totalorder-kafka-bootstrap."""

_TOPIC_BY = re.compile(r'topic|key|header:(?:"(?P<quoted>.+)"|(?P<plain>.+))', re.DOTALL)
_NEEDED_SPACE = re.compile(r"\[(?:\\.|[^]\\])*\]|\(\?#[^)]*\)|(?P<space>\s)(?![?*])")
"""Matches a space that a regular expression requires, and the parts in which a space may mean something else."""
_SPARK_PATHS = re.compile(r"spark\.(?:.+\.)?(?:dir|ivy|ivySettings|jars|files|pyFiles|archives|extraClassPath)")
_NO_TOPICS = "the setting topics (or else topic_pattern) is missing"
_OWN_SETTING = "totalorder sets it itself"
_REFUSED_KAFKA = {
    "group.id": "Spark could start from offsets that another member of the group committed, and miss events",
    "bootstrap.servers": "use the setting bootstrap_servers instead",
    "isolation.level": "aborted records must never be stamped",
    "auto.offset.reset": "the offsets to read are in the checkpoint",
    "enable.auto.commit": "the offsets to read are in the checkpoint",
    "key.deserializer": _OWN_SETTING,
    "value.deserializer": _OWN_SETTING,
    "key.serializer": _OWN_SETTING,
    "value.serializer": _OWN_SETTING,
    "interceptor.classes": "an interceptor may change what is read",
    "transactional.id": "Spark's sink does not take part in transactions",
    "acks": "a broker must never lose an acknowledged stamp",
    "enable.idempotence": "a producer without idempotence may reorder records",
}


# User-facing text for pydantic's error types. The fields in braces come from the error's context.
_WHOLE, _NUMBER, _TABLE = "must be a whole number", "must be a number", "must be a table of names and values"
_REASONS = {
    **dict.fromkeys(("int_parsing", "int_type", "int_from_float"), _WHOLE),
    **dict.fromkeys(("float_parsing", "float_type"), _NUMBER),
    **dict.fromkeys(("bool_parsing", "bool_type"), "must be true or false"),
    **dict.fromkeys(("dict_type", "model_type", "model_attributes_type"), _TABLE),
    "string_type": "must be text",
    "tuple_type": "must be a list of names",
    "literal_error": "must be {expected}",
    "greater_than": "must be more than {gt}",
    "greater_than_equal": "must be at least {ge}",
    "less_than_equal": "must be at most {le}",
    "extra_forbidden": "there is no such setting",
    "value_error": "{error}",
}


class TopicSettings(BaseModel):
    """Settings for creating the domain's internal topics. They do not change topics that already exist."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    replication_factor: int | None = Field(default=None, ge=-1, le=32_767)
    """The replication factor of the domain's internal topics, or -1 for the broker's default. If it is not set, it is
    3, or the number of brokers if there are fewer."""
    min_insync_replicas: int | None = Field(default=None, ge=1)
    """`min.insync.replicas` of the domain's internal topics. If it is not set, it is 2 with three replicas or more and
    otherwise 1. With a replication factor of -1, the broker's default applies."""
    stamps_retention_ms: int = Field(default=14 * DAY_MS, ge=-1)
    """How long Kafka keeps stamps, or -1 for no limit. It should exceed the retention of every event topic."""

    @field_validator("replication_factor")
    @classmethod
    def _replicas(cls, value: int | None) -> int | None:
        if value == 0:
            raise ValueError("must be -1 (the broker's default) or at least 1")
        return value


class Settings(BaseSettings):
    """The settings of the sequencer job."""

    model_config = SettingsConfigDict(
        env_prefix=ENV_PREFIX, env_nested_delimiter="__", extra="forbid", frozen=True, validate_default=True
    )
    when_unset: ClassVar[Mapping[str, str]] = {"max_events_per_batch": "chosen per batch"}
    """The settings that act differently when unset than when set to their field's default. Help shows these texts."""

    domain: str = "totalorder"
    """The name of the domain: a set of topics that share one order. It is also the prefix of its internal topics."""
    bootstrap_servers: str = "localhost:9092"
    """The Kafka bootstrap servers, as `host:port` separated by commas. A list is accepted too."""
    topics: Annotated[tuple[str, ...], NoDecode] = ()
    """The Kafka topics whose events the job orders. Set either this or `topic_pattern`."""
    topic_pattern: str | None = None
    """A regular expression that selects event topics by their whole name, including topics that are created later."""
    topic_by: str = "topic"
    """Where an event's pub/sub topic comes from: "topic" (the Kafka topic), "key" (the record key) or "header:NAME".
    A name that starts or ends with a space needs double quotes around it."""
    topic_order: Annotated[tuple[str, ...], NoDecode] = ()
    """Event topics in tie-break order. If offset samples and record timestamps do not decide the order of two events,
    the one whose topic is listed earlier comes first."""
    checkpoint_dir: str
    """Where the job stores its state: a local directory, which is locked while the job runs, or a Hadoop URI. A
    leading `~` stands for the home directory."""
    min_subscriptions: int = Field(default=1, ge=1, le=2)
    """How many subscriptions must contain two topics for the job to order them relative to each other. With 2, stamps
    are smaller, but subscribers agree only pairwise, not on a single order."""
    stamps_partitions: int = Field(default=4, ge=1, le=MAX_STAMPS_PARTITIONS)
    """The number of partitions of the stamps topic. To increase it for an existing domain, use `totalorder reshard`."""
    keyframe_every: int = Field(default=1024, ge=1)
    """The interval between keyframes, in events of a topic. A keyframe is a stamp with all its vector clock entries.
    Other stamps hold only the entries that changed."""
    trigger_ms: int | Literal["auto"] = Field(default=0, json_schema_extra={"minimum": 0})
    """The interval between micro-batches. With 0, the next batch starts as soon as there is input. "auto" does the same
    for a request or a full batch, and while any subscription is not live. Otherwise it runs a batch every 3 s, which
    saves most of the CPU time but delays Readers without `live=True`."""
    starting_offsets: str = "earliest"
    """Where a new domain starts reading its event topics: "earliest", "latest", a time with a zone such as
    `2026-03-01T09:00Z`, or an offset for every partition such as `{"orders": {"0": 42, "1": -2}}`. As in Spark, -2 is
    the earliest offset and -1 the latest. `groups:billing,shipping` starts each partition at the lowest offset that
    these consumer groups still need. After a restart, the job resumes from its checkpoint."""
    unroutable: Literal["skip", "fail"] = "fail"
    """What to do with an event that has no valid pub/sub topic. "fail" stops the job. "skip" logs and counts it, but no
    subscriber learns of it."""
    on_topic_deleted: Literal["retire", "stop"] = "retire"
    """What to do when an event topic is deleted. "retire" continues without it, and treats a recreated topic as a new
    one. "stop" stops the job. In both cases, events that were not yet stamped are lost, and the loss is reported."""
    on_data_loss: Literal["fail", "record"] = "fail"
    """What to do when retention removes events before they are stamped. "fail" stops the job. "record" continues and
    gives the loss a place in the order, so that every subscriber is notified."""
    max_events_per_batch: int = Field(default=100_000, ge=1, le=10_000_000)
    """The approximate maximum number of events in a batch. A trigger takes up to one batch for each executor core. If
    it is not set, a batch may take 100,000 events, or what the job stamps in two `trigger_ms` or 4 s if that is more,
    up to 1,000,000. In a backlog it may take what a task stamps in 4 s, up to 300,000, or more with few topics."""
    look_ms: float = Field(default=5.0, ge=1, le=10_000)
    """The minimum interval between offset samples. A sample reads the end offsets of all partitions, and the events
    between two samples form a slice of the order. The job samples less often if the domain is idle or if sampling would
    use too much CPU."""
    idle_look_ms: float = Field(default=10.0, ge=1, le=10_000)
    """The interval to which sampling slows after a second without events. A larger value saves requests. But the first
    events after a pause wait up to this long, and their timestamps decide their order instead of the samples."""
    heartbeat_ms: float = Field(default=200.0, ge=10, le=60_000)
    """How often an idle sampler appends to the slice log."""
    look_warn_ms: float = Field(default=250.0, gt=0)
    """The job logs a warning if the time between offset samples exceeds the configured interval by more than this."""
    look_patience_ms: float = Field(default=10_000.0, ge=0, le=600_000)
    """How long offset sampling waits for an unresponsive broker before it continues without its partitions. If a
    replica has records that no sample includes, it waits up to `broker_timeout_s` longer for a new leader."""
    topic_poll_s: float = Field(default=5.0, gt=0, le=86_400)
    """How often the job checks its topics. It also checks them as soon as the sampler notices a new one."""
    broker_timeout_s: float = Field(default=15.0, gt=0, le=3_600)
    """How long a broker may take to respond before it counts as unreachable."""
    standstill_timeout_s: float = Field(default=300.0, ge=5, le=604_800)
    """How long the job may make no progress while it has work, before it exits with an error. Typical causes are a
    suspended process or a call that never returns. The job logs a warning long before this timeout."""
    fast_checkpoint_fs: bool | None = None
    """Whether to write checkpoints without forking a process for each file. If it is not set, it is enabled when the
    Spark master and the checkpoint directory are both local."""
    master: str = "local[2]"
    """The Spark master URL, unless spark-submit provides one."""
    log_format: Literal["console", "json"] = "console"
    """The log format: "console" for people, or "json" for one JSON object per line."""
    metrics_port: int | None = Field(default=None, ge=1, le=65_535)
    """The port for `/metrics`, `/healthz` and `/readyz`. If it is not set, the job does not serve them."""
    metrics_host: str = "127.0.0.1"
    """The address for `metrics_port`. With "0.0.0.0", other machines can connect, without a login."""
    verbose: bool = False
    """Whether to log a line for each batch instead of a summary every few seconds."""
    control_key_file: str | None = None
    """A file with the domain's control keys, one per line. If it is set, control requests must be signed with one of
    them. The job signs its own requests with the first key."""
    topic_settings: TopicSettings = TopicSettings()
    """Settings for creating the domain's internal topics."""
    topic_configs: dict[str, str] = {}
    """Kafka configs for creating the domain's internal topics, which override the defaults. A name such as `segment.ms`
    applies to all of them, and `positions.segment.ms` to one. An empty value leaves the config to the broker."""
    kafka_config: str | None = None
    """A Kafka client's properties file, such as a provider's `client.properties`. It supplies `bootstrap_servers` and
    `kafka`."""
    kafka: dict[str, str] = {}
    """Settings for every Kafka client, under the Java client's names, such as `security.protocol`. In a settings file,
    the names need no quotes."""
    spark: dict[str, str] = {}
    """Spark settings, such as `spark.driver.memory`."""

    @field_validator("topics", "topic_order", mode="before")
    @classmethod
    def _split(cls, value: object) -> object:
        """Splits the comma-separated string that an environment variable or a flag provides."""
        return tuple(name.strip() for name in value.split(",") if name.strip()) if isinstance(value, str) else value

    @field_validator("topics", "topic_order")
    @classmethod
    def _topic_names(cls, value: tuple[str, ...], field: ValidationInfo) -> tuple[str, ...]:
        hint = "; patterns are for topic_pattern" if field.field_name == "topics" else ""
        for name in value:
            if not is_topic_name(name):
                raise ValueError(f"{name!r} is not the name of a Kafka topic{hint}")
        if len(set(value)) < len(value):
            raise ValueError("a topic is listed twice")
        return value

    @field_validator("topic_pattern")
    @classmethod
    def _pattern(cls, value: str | None) -> str | None:
        try:
            flags = re.compile(value or "").flags
        except (re.error, RecursionError, OverflowError) as error:
            raise ValueError(f"not a regular expression: {error}") from None
        if not flags & re.VERBOSE and any(found["space"] for found in _NEEDED_SPACE.finditer(value or "")):
            raise ValueError("has a space, which no topic name has. Remove it, and separate alternatives with |")
        return value

    @field_validator("topic_by")
    @classmethod
    def _by(cls, value: str) -> str:
        """Refuses stray spaces instead of removing them, because a domain's value can never change."""
        if not (found := _TOPIC_BY.fullmatch(value)):
            raise ValueError('must be "topic", "key" or "header:NAME"')
        if (name := found["plain"]) and (name != name.strip() or not name.isprintable()):
            raise ValueError(
                f"the header name {name!r} has a space at one end or an invisible character. Remove it, or put the "
                "name in double quotes if the header or an existing domain has that name"
            )
        return f"header:{found['quoted']}" if found["quoted"] else value

    @field_validator("trigger_ms", mode="wrap")
    @classmethod
    def _trigger(cls, value: object, parse: Callable[[object], int | str]) -> int | str:
        """Gives one error instead of one for each type."""
        with suppress(ValidationError):
            trigger = parse(_stripped(value))
            if isinstance(trigger, str) or (trigger >= 0 and not _THOUSANDS.fullmatch(str(value))):
                return trigger
        raise ValueError('must be a whole number of at least 0, or "auto"')

    @field_validator("starting_offsets", mode="before")
    @classmethod
    def _starting_offsets(cls, value: object) -> object:
        """Converts TOML's times and tables to the text that a flag provides, and validates that."""
        if isinstance(value, date):
            value = value.isoformat()
        elif isinstance(value, Mapping):
            value = json.dumps(dict(value), default=str)
        parse_starting_offsets(value if isinstance(value, str) else "")
        return value

    @field_validator("topic_configs", mode="before")
    @classmethod
    def _topic_configs(cls, value: object) -> object:
        """Restores dotted names without quotes, and converts numbers and booleans to text."""
        if not isinstance(value, Mapping):
            return value
        return {".".join(map(str, parts)).strip(): _stripped(_text(entry)) for parts, entry in leaves(value)}

    @field_validator("kafka", "spark", mode="before")
    @classmethod
    def _texts(cls, value: object) -> object:
        """Converts TOML numbers and booleans to the strings that Kafka and Spark expect."""
        if isinstance(value, Mapping) and any(map(callable, value.values())):
            raise ValueError("a job runs in several processes, so name a function as text: package.module:function")
        return {key: _text(entry) for key, entry in value.items()} if isinstance(value, Mapping) else value

    @field_validator("kafka")
    @classmethod
    def _kafka(cls, value: dict[str, str]) -> dict[str, str]:
        plain = {key.removeprefix("kafka."): entry for key, entry in value.items()}
        if plain:
            from totalorder.kafka.config import for_java  # Imported late: only these settings need Kafka yet.

            try:
                plain = for_java(plain)
            except SettingsError as error:
                raise ValueError(error) from None
        for key in plain:
            if reason := _REFUSED_KAFKA.get(key):
                raise ValueError(f"{key} cannot be set: {reason}")
        return plain

    @model_validator(mode="after")
    def _together(self) -> "Settings":
        own = DomainTopics(domain=self.domain).own()
        if not (self.topics or self.topic_pattern):
            raise ValueError(_NO_TOPICS)
        if self.topics and self.topic_pattern:
            raise ValueError("give either topics or topic_pattern, and not both")
        if mine := sorted(own.intersection(self.topics)):
            raise ValueError(f"topics: {mine[0]} is an internal topic of the domain and cannot be an event topic")
        if unknown := [name for name in self.topic_order if not (self.selects(name) or self.matches(name))]:
            raise ValueError(f"topic_order: {unknown[0]} is not one of the event topics")
        return self

    @property
    def own_topics(self) -> DomainTopics:
        """The names of the domain's internal topics."""
        return DomainTopics(domain=self.domain)

    @property
    def spark_trigger_ms(self) -> int:
        """The interval of Spark's own trigger. With "auto" it is 0, and the source decides when a batch starts."""
        return 0 if self.trigger_ms == "auto" else self.trigger_ms

    @property
    def checkpoint_is_local(self) -> bool:
        """Whether the checkpoint is a local directory rather than the URI of a shared store."""
        return "://" not in self.checkpoint_dir

    def selects(self, topic: str) -> bool:
        """Returns whether a Kafka topic is one of the event topics. `<domain>.services` is one without any setting."""
        return topic == self.own_topics.services or (topic != self.own_topics.history and self.matches(topic))

    def matches(self, topic: str) -> bool:
        """Returns whether `topics` or `topic_pattern` covers a Kafka topic, other than an internal one."""
        if topic in self.own_topics.own() or topic.startswith("__"):
            return False
        if self.topic_pattern is None:
            return topic in self.topics
        return re.fullmatch(self.topic_pattern, topic) is not None


def load_settings(
    config: Path | None = None, flags: Mapping[str, Any] | None = None, *, command: str = "sequence"
) -> Settings:
    """Loads the sequencer's settings from a TOML file, the environment and flags.

    Args:
        config: The TOML file, if any.
        flags: Values that override the file and the environment. Values of None are ignored.
        command: The command whose help an error message refers to.

    Returns:
        The validated settings.

    Raises:
        SettingsError: A setting is unknown, missing or invalid.
    """
    return load(Settings, config, flags or {}, command=command)


def load[S: BaseSettings](model: type[S], config: Path | None, flags: Mapping[str, Any], *, command: str) -> S:
    """Loads any settings model from a TOML file, the environment and flags. Later sources override earlier ones.

    Args:
        model: The settings class.
        config: The TOML file, if any.
        flags: Values that override the file and the environment. Values of None are ignored.
        command: The command whose help an error message refers to.

    Returns:
        The validated settings.

    Raises:
        SettingsError: A setting is unknown, missing or invalid.
    """
    table, as_written = read_tables(config) if config else ({}, {})
    if issubclass(model, Settings):
        refuse_removed({key: f"{key} in {config}" for key in table} | _variables())
    _refuse_misplaced(table, model, config)
    _refuse_unknown(table, model.model_fields, f"in {config}")
    for name, field in model.model_fields.items():
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            _refuse_unknown(table.get(name, {}), field.annotation.model_fields, f"in {config}, [{name}]")
    refuse_misspelt_environment(model)
    _refuse_ambiguous(model, as_written, config)
    _apply_variables(model, table)
    given = {key: value for key, value in flags.items() if value is not None}
    if "kafka_config" in model.model_fields:
        _apply_properties(table, given)
    reading = _reading(model, environment=True, table=table)
    return _checked(reading, given, lambda place: _origin(place, given, table, config), command)


def make_settings(**values: Any) -> Settings:
    """Builds the sequencer's settings from keyword arguments alone, ignoring the environment.

    Args:
        **values: The settings, by name.

    Returns:
        The validated settings.

    Raises:
        SettingsError: A setting is unknown, missing or invalid.
    """
    refuse_removed({key: key for key in values})
    _refuse_unknown(values, Settings.model_fields, "among the values given")
    values = _over_properties(values)
    return _checked(_reading(Settings, environment=False, table={}), values)


def _apply_properties(table: dict[str, Any], flags: dict[str, Any]) -> None:
    """Adds the settings of the properties file. They rank just below the flags, variables or file that name it."""
    variable = _variables().get("kafka_config")
    if "kafka_config" in flags:
        flags.update(_over_properties(flags))
    elif variable is not None and os.environ[variable]:
        found = _over_properties({"kafka_config": os.environ[variable]})
        lower = table.get("kafka", {})
        table.update(found, kafka={**lower, **found["kafka"]} if isinstance(lower, Mapping) else lower)
    else:
        table.update(_over_properties(table))


def _over_properties(values: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values, completed from the properties file that `kafka_config` names."""
    path, kafka = values.get("kafka_config"), values.get("kafka", {})
    if not isinstance(path, str | Path) or not isinstance(kafka, Mapping):
        return dict(values)  # pydantic reports a wrong type.
    from totalorder.kafka.properties import read_properties  # Imported late: only this setting needs Kafka yet.

    found = read_properties(_path(str(path)))
    servers = {"bootstrap_servers": found.bootstrap_servers} if found.bootstrap_servers else {}
    return {**servers, **values, "kafka_config": str(path), "kafka": {**found.kafka, **kafka}}


def _reading[S: BaseSettings](model: type[S], *, environment: bool, table: Mapping[str, Any]) -> type[S]:
    """Returns a subclass of the model that reads, in order of precedence: arguments, the environment, `table`."""

    class Read(model):  # type: ignore[valid-type, misc]
        @model_validator(mode="before")
        @classmethod
        def _as_typed(cls, values: dict[str, Any]) -> dict[str, Any]:
            return {name: _normalised(name, value) for name, value in values.items()}

        @classmethod
        def settings_customise_sources(
            cls,
            settings_cls: type[BaseSettings],
            init_settings: PydanticBaseSettingsSource,
            env_settings: PydanticBaseSettingsSource,
            dotenv_settings: PydanticBaseSettingsSource,  # noqa: ARG003
            file_secret_settings: PydanticBaseSettingsSource,  # noqa: ARG003
        ) -> tuple[PydanticBaseSettingsSource, ...]:
            lowest = InitSettingsSource(settings_cls, init_kwargs=dict(table))
            return (init_settings, env_settings, lowest) if environment else (init_settings, lowest)

    return Read


def _normalised(name: str, value: Any) -> Any:
    """Converts the other accepted spellings of a setting's value to the one that the model has."""
    if name in _PATHS and isinstance(value, str):
        return _path(value)
    if name in ("master", "metrics_host", "topic_pattern"):
        return _stripped(value)
    if name == "bootstrap_servers":
        if isinstance(value, str) and value.startswith("["):
            with suppress(ValueError):  # An IPv6 address also starts with a bracket.
                value = json.loads(value)
        if isinstance(value, list | tuple) and all(isinstance(server, str) for server in value):
            return ",".join(value)
    if name in CLIENT_TABLES and isinstance(value, Mapping):
        texts: dict[Any, Any] = {_stripped(key): _text(entry) for key, entry in value.items()}
        valid = all(isinstance(each, str) for pair in texts.items() for each in pair)
        if valid and name == "spark":
            return {key: _spark_paths(text) if _SPARK_PATHS.fullmatch(key) else text for key, text in texts.items()}
        return expand_locations(texts) if valid else texts
    return value


def _path(text: str) -> str:
    """Removes a line end and leading spaces, and expands `~`. A path that exists with its spaces keeps them."""
    path = text.rstrip("\r\n")
    return expand_home(path if os.path.lexists(path) else path.lstrip())


def _spark_paths(text: str) -> str:
    """Expands `~` in each entry of a list of paths, which Spark would not."""
    return re.sub(r"(^|[,:])\s*(~[^,:]*)", lambda found: found[1] + expand_home(found[2]), text)


def _stripped(value: object) -> object:
    return value.strip() if isinstance(value, str) else value


def _checked[S: BaseSettings](
    model: type[S],
    values: Mapping[str, Any],
    origin: Callable[[tuple[str, ...]], str] = ".".join,
    command: str = "sequence",
) -> S:
    """Validates the values. `origin` returns the flag, variable or key with which the user set a value."""
    try:
        return model(**values)
    except ValidationError as error:
        faults = "; ".join(_fault(fault, origin, model) for fault in error.errors())
        raise SettingsError(faults, remedy=f"`totalorder {command} --help` lists the settings") from None
    except RecursionError:
        raise too_deep(f"a {ENV_PREFIX} variable") from None
    except ValueError as error:  # pydantic-settings raises this if an environment variable should hold JSON.
        field = re.search(r'field "(\w+)"', str(error))
        what = f"{ENV_PREFIX}{field[1].upper()} is not JSON" if field else str(error)
        raise SettingsError(what, remedy='In the environment, write a table as {"name": "value"}') from None


def _fault(fault: Any, origin: Callable[[tuple[str, ...]], str], model: type[BaseSettings]) -> str:
    place, given = tuple(str(part) for part in fault["loc"]), fault["input"]
    if fault["type"] == "missing":
        topics = not issubclass(model, Settings) or given.get("topics") or given.get("topic_pattern")
        return f"the setting {'.'.join(place)} is missing{'' if topics else f'; {_NO_TOPICS}'}"
    template = _REASONS.get(fault["type"])
    reason = template.format(**fault.get("ctx", {})) if template else str(fault["msg"])
    shown = f" (given: {given!r})" if isinstance(given, str | int | float) else ""
    return f"{origin(place)}: {reason}{shown}" if place else reason


def _origin(place: tuple[str, ...], flags: Mapping[str, Any], table: Mapping[str, Any], config: Path | None) -> str:
    """Returns the flag, environment variable or file key that supplied the effective value."""
    if _holds(flags, place):
        flag = place[1 if place[0] == "topic_settings" else 0].replace("_", "-")
        return f"--kafka or {flags['kafka_config']}" if flag == "kafka" and "kafka_config" in flags else f"--{flag}"
    written = {name.upper(): name for name in os.environ}
    if own := written.get(f"{ENV_PREFIX}{'__'.join(place[:2])}".upper()):
        return own
    if place[0] == "topic_settings" and place[1:] and (short := written.get(f"{ENV_PREFIX}{place[1]}".upper())):
        return short
    if _holds(table, place):
        return f"{'.'.join(place)} in {config}"
    whole = written.get(f"{ENV_PREFIX}{place[0]}".upper())
    return f"{'.'.join(place[1:])} in {whole}" if whole else ".".join(place)


def _holds(table: Mapping[str, Any], place: tuple[str, ...]) -> bool:
    inner = table.get(place[0])
    return inner is not None and (len(place) == 1 or not isinstance(inner, Mapping) or place[1] in inner)


def _variables() -> dict[str, str]:
    """Maps the lower-case name of each TOTALORDER_… variable, without the prefix, to its full name."""
    return {name[len(ENV_PREFIX) :].lower(): name for name in sorted(os.environ) if name.upper().startswith(ENV_PREFIX)}


def _apply_variables(model: type[BaseSettings], table: dict[str, Any]) -> None:
    """Adds variables that pydantic-settings does not read, such as TOTALORDER_REPLICATION_FACTOR, to the table."""
    for key, name in _variables().items():
        section, _, setting = key.partition("__")
        if key in TopicSettings.model_fields:
            section, setting = "topic_settings", key
        elif section not in CLIENT_TABLES or model.model_config.get("env_nested_delimiter"):
            continue
        if setting and section in model.model_fields and isinstance(inner := table.setdefault(section, {}), dict):
            inner[setting] = os.environ[name]


def _refuse_misplaced(table: Mapping[str, Any], model: type[BaseSettings], config: Path | None) -> None:
    """Refuses a setting of the job that is in the wrong table, as a line appended to the file is."""
    for section in (*CLIENT_TABLES, "topic_settings", "topic_configs"):
        inner = table.get(section)
        for key in inner if isinstance(inner, Mapping) else ():
            name = key.replace("-", "_").lower()
            if name in Settings.model_fields or name in model.model_fields:
                remedy = f"Move it above [{section}] and every other table"
            elif name in TopicSettings.model_fields and section != "topic_settings":
                remedy = "Move it under [topic_settings]"
            else:
                continue
            raise SettingsError(f"Misplaced setting: {key} is under [{section}] in {config}", remedy=remedy)


def _refuse_ambiguous(model: type[BaseSettings], as_written: Mapping[str, Any], config: Path | None) -> None:
    """Refuses a whole number such as 100.000, which is 100 in some countries and 100000 in others."""
    fields = model.model_fields | (TopicSettings.model_fields if "topic_settings" in model.model_fields else {})
    whole = {name for name, field in fields.items() if int in (field.annotation, *get_args(field.annotation))}
    inner = as_written.get("topic_settings")
    in_file = {**as_written, **(inner if isinstance(inner, Mapping) else {})}
    values = [(key, f"{key} in {config}", value) for key, value in in_file.items()]
    values += [(key.removeprefix("topic_settings__"), name, os.environ[name]) for key, name in _variables().items()]
    for key, origin, value in values:
        if key in whole and isinstance(value, str) and _THOUSANDS.fullmatch(text := value.strip()):
            raise SettingsError(
                f"Ambiguous number: {origin} is {text}",
                remedy=f"Write {text.replace('.', '')} or {text.removesuffix('.000')}",
            )


def refuse_removed(origins: Mapping[str, str]) -> None:
    """Raises SettingsError for a removed setting. `origins` has the flag, variable or key of each given setting."""
    if found := [origins[name] for name in REMOVED if name in origins]:
        raise SettingsError(
            f"Setting was removed: {' and '.join(found)}. The job now divides its work among the executors' cores",
            remedy=f"Remove {'it' if len(found) == 1 else 'them'}. An existing checkpoint continues",
        )


def _refuse_unknown(table: object, known: Iterable[str], where: str) -> None:
    if not isinstance(table, Mapping):
        return  # pydantic reports the wrong type.
    for key in table:
        if key not in known:
            raise SettingsError(f"unknown setting {key!r} {where}", remedy=_nearest(str(key), known))


def refuse_misspelt_environment(model: type[BaseSettings]) -> None:
    """Raises SettingsError for an environment variable that looks like a misspelt setting of the sequencer or `model`.

    That includes a Kafka or Spark setting in a variable of its own, which would have no effect. Other unknown
    TOTALORDER_… variables are allowed, because other programs may define their own.
    """
    known = {**Settings.model_fields, **model.model_fields, **dict.fromkeys(_OTHER_VARIABLES)}
    for key, name in _variables().items():
        first = key.split("__")[0]
        remedy = _remedy_for_table_entry(key)
        if not remedy and first not in known and first not in TopicSettings.model_fields:
            close = get_close_matches(first, [*known, *TopicSettings.model_fields], 1, _TYPO_SIMILARITY)
            remedy = f"Write {ENV_PREFIX}{close[0].upper()}, or unset it" if close else None
        if remedy:
            raise SettingsError(f"the environment variable {name} is not a known setting", remedy=remedy)


def _remedy_for_table_entry(key: str) -> str | None:
    """Returns the right spelling if a variable's name looks like an entry of a table but would not set it."""
    if found := re.fullmatch(r"topic_settings_([^_].*)", key):
        return f"Write {ENV_PREFIX}TOPIC_SETTINGS__{found[1].upper()}, or unset it"
    found = _CLIENT_VARIABLE.fullmatch(key)
    if not found or _SERVICE_LINK.fullmatch(key):
        return None
    section = "kafka" if found["kafka"] else "spark"
    words = re.sub(rf"^(?:{section}_+)+", "", key)
    if words in Settings.model_fields:
        return f"Write {ENV_PREFIX}{words.upper()}, or unset it"
    if section == "kafka" and key.startswith("kafka__") and "_" not in words:
        return None  # A name without dots, as in TOTALORDER_KAFKA__RETRIES, can be set this way.
    setting = ("spark." if section == "spark" else "") + re.sub("_+", ".", words)
    table = json.dumps({setting: "…"}, ensure_ascii=False)
    return f"Unset it, and use --{section} {setting}=… or, for a job, {ENV_PREFIX}{section.upper()}='{table}'"


def _nearest(key: str, known: Iterable[str]) -> str:
    close = get_close_matches(key.replace("-", "_").lower(), list(known), 1, 0.0)
    return f"The closest known setting is {close[0]!r}"


def _text(value: object) -> object:
    if isinstance(value, bool):
        return str(value).lower()
    return str(value) if isinstance(value, int | float) else value
