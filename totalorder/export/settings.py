"""An export's settings. Flags override the environment (`TOTALORDER_…`), which overrides the TOML file."""

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

from pydantic import Field, field_validator
from pydantic_settings import BaseSettings, NoDecode, SettingsConfigDict

from totalorder.config import ENV_PREFIX, load
from totalorder.errors import SettingsError
from totalorder.settings.config_file import leaves

if TYPE_CHECKING:
    from totalorder.sites.federation import Federation

MAX_PARTITIONS = 10_000
_CDC_TIMEOUT = {"transaction.timeout.ms": "900000"}
"""A Kafka transaction must outlast the largest source transaction. This is the most that brokers allow by default."""


class ExportSettings(BaseSettings):
    """The settings of `totalorder export`."""

    model_config = SettingsConfigDict(env_prefix=ENV_PREFIX, extra="forbid", frozen=True, validate_default=True)
    when_unset: ClassVar[Mapping[str, str]] = {"replication_factor": "3, or the number of brokers if lower"}
    """See the sequencer's Settings."""

    id: str = Field(min_length=1)
    """The subscriber id. A new process of the id replaces the previous one."""
    to: str = Field(min_length=1, max_length=240)
    """The ordered topic. It is created if it is missing, and so is `<to>.position`."""
    topics: Annotated[tuple[str, ...], NoDecode] = ()
    """The topics to export. Set either this or `pattern`."""
    pattern: str | None = None
    """A regular expression that selects current and future Kafka topics by their whole name."""
    cdc: str | None = Field(default=None, min_length=1)
    """The topic prefix of a Debezium connector, whose rows are exported in commit order and in whole transactions.
    `topics` may choose its tables' topics, and add ordinary ones. Without such a choice, all tables are exported."""
    skip: Annotated[tuple[str, ...], NoDecode] = ()
    """With `cdc`: the transactions or records to discard, as errors name them."""
    exclude_tables: Annotated[tuple[str, ...], NoDecode] = ()
    """With `cdc`: the tables to leave out, as `schema.table`, in which `*` matches any text."""
    resync: str | None = None
    """With `cdc`: discard everything up to the first complete snapshot that started at or after this time. It has no
    effect once that snapshot is exported."""
    where: str | None = None
    """A content filter. Only matching events are exported."""
    start: str | None = None
    """Where a new export starts: "now", "earliest", a position or a time. By default it starts at the first event, and
    fails if Kafka has deleted that. An export that has a saved position resumes there instead, unless you give
    `--reset`. With that, "saved" keeps the position. "stored:ID" starts after the last event that the service with
    this id has applied to `database`, and moves the service's position there to the ordered topic."""
    database: str | None = Field(default=None, repr=False)
    """With `start = "stored:ID"`: the service's position store, as a SQLite file or a SQLAlchemy URL."""
    group: str | None = Field(default=None, min_length=1)
    """The Kafka consumer group that the export replaces. A new export starts at its offsets, and at `start` in
    partitions without one. The progress is committed to it. Not available with `cdc` or `federation`."""
    on_lost: Literal["fail", "skip"] = "fail"
    """When Kafka has deleted events that are not exported yet: stop, or write a loss marker to every partition."""
    partitions: int | None = Field(default=None, ge=1, le=MAX_PARTITIONS)
    """The number of partitions. If it is not set, a new topic gets one and an existing topic may have any number."""
    partition_by: str = "key"
    """What places a record in a partition: "key" or "header:NAME"."""
    commit_interval_ms: int = Field(default=100, ge=0, le=10_000)
    """How long a transaction collects records. It adds to the latency of `read_committed` consumers."""
    live: bool = True
    """Whether events are exported before their stamps."""
    standby: bool = False
    """Whether to wait while another process with this id and setting is active. With `federation`, it needs `home`."""
    start_timeout_s: float = Field(default=60.0, gt=0, le=86_400)
    """Seconds to wait for the sequencer's grant."""
    receipts: bool = True
    """Whether to write delivery receipts, which audits use."""
    domain: str = "totalorder"
    """The domain to read. With `federation` and `database`: the domain of the ordered topic, if not the home's."""
    bootstrap_servers: str = "localhost:9092"
    """The brokers of the domain. They also hold the ordered topic unless `to_bootstrap_servers` is set."""
    federation: str | None = None
    """A federation file, whose sites are read instead of `domain`."""
    home: str | None = None
    """With `federation`: the site that stores the subscription. Services at that site can `sync` through it."""
    peers: Annotated[tuple[str, ...], NoDecode] = ()
    """With `federation`: other regions' ordered topics, as SITE, or as SITE/TOPIC if the name is not that of `to`.
    `--verify` compares with them instead of the sites. `on_lost = "skip"` skips no loss if one of them is longer.
    A running export uses them to find its peers' topics for its services."""
    control_key_file: str | None = None
    """A file whose first line is the key for signing requests, if the domain requires signatures."""
    to_bootstrap_servers: str | None = None
    """The brokers of the ordered topic, if it is on another cluster. `kafka` does not apply to them."""
    to_kafka_config: str | None = None
    """A Kafka client's properties file. It supplies `to_bootstrap_servers` and `to_kafka`."""
    replication_factor: int = Field(default=-1, ge=-1, le=32_767)
    """The replication factor of the two new topics. Unless you set it, they get 3, or the number of brokers if there
    are fewer. Set -1 explicitly for the broker's default."""
    log_format: Literal["console", "json"] = "console"
    """The format of log lines."""
    metrics_port: int | None = Field(default=None, ge=1, le=65_535)
    """The port for `/metrics`, `/healthz` and `/readyz`. If it is not set, the export does not serve them."""
    metrics_host: str = "127.0.0.1"
    """The address for `metrics_port`. With "0.0.0.0", other machines can connect, without a login."""
    kafka_config: str | None = None
    """A Kafka client's properties file. It supplies `bootstrap_servers` and `kafka`."""
    kafka: dict[str, str] = {}
    """Client settings for `bootstrap_servers`, with the Java client's names, such as `security.protocol`."""
    to_kafka: dict[str, str] = {}
    """Client settings for writing the ordered topic. Those that tune the producer are `batch.size`,
    `compression.type` (lz4), `linger.ms` (5) and `transaction.timeout.ms` (60000)."""
    to_configs: dict[str, str] = {}
    """Kafka configs of the ordered topic, such as `retention.ms`. On an existing topic, they can only raise limits."""

    @field_validator("topics", "skip", "exclude_tables", "peers", mode="before")
    @classmethod
    def _split(cls, value: object) -> object:
        return tuple(name.strip() for name in value.split(",") if name.strip()) if isinstance(value, str) else value

    @field_validator("to_kafka", "to_configs", mode="before")
    @classmethod
    def _flat(cls, value: object) -> object:
        """Restores dotted names, which TOML parses as nested tables."""
        if not isinstance(value, Mapping):
            return value
        texts = {".".join(parts): leaf for parts, leaf in leaves(value)}
        return {name: str(leaf).lower() if isinstance(leaf, int) else leaf for name, leaf in texts.items()}

    @field_validator("partition_by")
    @classmethod
    def _by(cls, value: str) -> str:
        if value != "key" and not (value.startswith("header:") and value.removeprefix("header:")):
            raise ValueError('must be "key" or "header:NAME"')
        return value

    @field_validator("replication_factor")
    @classmethod
    def _replicas(cls, value: int) -> int:
        if value == 0:
            raise ValueError("must be -1 (the broker's default) or at least 1")
        return value

    @property
    def replicas(self) -> int | None:
        """`replication_factor`, if the user has set it."""
        return self.replication_factor if "replication_factor" in self.model_fields_set else None

    @property
    def position_topic(self) -> str:
        """The topic of the saved position, whose name is also the transactional id."""
        return f"{self.to}.position"

    def target(self) -> tuple[str, dict[str, str]]:
        """Returns the target's brokers and client settings. Another cluster never gets the source's login."""
        servers, shared = self.to_bootstrap_servers, self.kafka if self.to_bootstrap_servers is None else {}
        if self.to_kafka_config is not None:
            from totalorder.kafka.properties import read_properties

            found = read_properties(self.to_kafka_config)
            servers, shared = servers or found.bootstrap_servers, found.kafka
        return servers or self.bootstrap_servers, (_CDC_TIMEOUT if self.cdc else {}) | shared | self.to_kafka

    def topics_in(self, federation: "Federation") -> tuple[str, ...]:
        """Returns `topics` and the sites' `<domain>.services`. Without `topics` it is empty, which callers refuse."""
        from totalorder.sites.federation import service_topics

        return tuple(sorted({*self.topics, *service_topics(federation)})) if self.topics else ()

    def source(self) -> dict[str, Any]:
        """Returns the arguments that a Subscriber and a Reader of the exported events share."""
        shared = {"topics": self.topics or None, "pattern": self.pattern}
        if self.federation is not None:
            from totalorder.sites.federation import Federation  # `--help` must not load the library

            federation = Federation.load(self.federation)
            return shared | {"topics": self.topics_in(federation) or None, "federation": federation}
        return shared | {"domain": self.domain, "bootstrap_servers": self.bootstrap_servers, "kafka": self.kafka}


def load_export_settings(config: Path | None, flags: Mapping[str, Any], *, verifies: bool = False) -> ExportSettings:
    """Loads settings from a TOML file, the environment and flags, in rising priority. Raises SettingsError."""
    settings = load(ExportSettings, config, flags, command="export")
    _check_options(settings, verifies=verifies)
    if settings.peers and settings.federation is None:
        raise SettingsError("--peer needs --federation", remedy="Give the file that lists the peer's site")
    timeout_ms = settings.target()[1].get("transaction.timeout.ms", "")
    if timeout_ms.isdecimal() and int(timeout_ms) < 2 * settings.commit_interval_ms:
        raise SettingsError(
            f"Transactions would expire: transaction.timeout.ms is {timeout_ms}",
            remedy=f"Use at least twice the commit interval, which is {settings.commit_interval_ms} ms",
        )
    return settings


def _check_options(settings: ExportSettings, *, verifies: bool) -> None:
    """The Subscriber refuses `home`, and a federation's `group` and `start`, because `--verify` accepts them."""
    from totalorder.subscriber.option_table import Kind  # `--help` imports this module, and must not load the library
    from totalorder.subscriber.refusals import check_features, check_options

    kind = Kind.EXPORT if settings.federation is None else Kind.FEDERATION_EXPORT
    flags = {
        "verify": verifies and "--verify",
        "pattern": settings.pattern is not None and "--pattern",
        "standby": settings.standby and "--standby",
        "skip": settings.skip and "--skip",
        "exclude": settings.exclude_tables and "--exclude-table",
        "resync": settings.resync and "--resync",
    }
    if settings.cdc is not None:
        kind = Kind.CDC_EXPORT
        flags |= {
            "group_id": settings.group is not None and "--group",
            "where": settings.where is not None and "--where",
            "federation": settings.federation is not None and "--federation",
            "on_lost": settings.on_lost == "skip" and "--on-lost skip",
            "a point in the order": settings.start not in (None, "earliest", "saved") and f"--start {settings.start}",
        }
    check_options(kind, {name: flag for name, flag in flags.items() if flag})
    if kind is Kind.FEDERATION_EXPORT and settings.standby and settings.home is None and not verifies:
        check_features({"federation": "--federation", "standby": "--standby"})
