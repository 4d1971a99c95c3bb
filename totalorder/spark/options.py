"""Parses the source's options. They have the names and defaults of Spark's Kafka source."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, Self

from totalorder.errors import SettingsError
from totalorder.kafka.config import check_settings, server_list
from totalorder.subscriber import Reader, parse_position
from totalorder.subscriber.option_table import DATAFRAME_OPTIONS, OWN_OPTIONS, Kind
from totalorder.subscriber.reading.topic_filter import TopicFilter
from totalorder.subscriber.start import PUBLISHED, Published, Start
from totalorder.subscriber.validation import checked_choice

_PRIVATE_KEYS = ("ssl.keystore.key", "ssl.key.pem")
"""Spark redacts passwords and tokens in its plans, but not these."""
_MAX_NUMBER, _MAX_PARTITIONS = 10**14, 100_000


@dataclass(frozen=True, kw_only=True)
class SourceOptions:
    """What a query reads. Spark sends it to the executors."""

    domain: str
    servers: str
    kafka: Mapping[str, str] = field(repr=False)
    topics: list[str] | None
    pattern: str | None
    start: Start
    end: Start
    has_headers: bool
    fails_on_loss: bool
    min_partitions: int
    max_per_trigger: int
    timeout_s: float

    @classmethod
    def parse(cls, options: Mapping[str, str], *, is_stream: bool) -> Self:
        """Raises SettingsError. Names are case-insensitive, as in Spark."""
        given = {name.lower(): value for name, value in options.items()}
        _check_names(given, is_stream=is_stream)
        kafka = {name.removeprefix("kafka."): value for name, value in given.items() if name.startswith("kafka.")}
        server_list(servers := kafka.pop("bootstrap.servers"))
        check_settings(kafka)
        return cls(
            domain=given["domain"],
            servers=servers,
            kafka=kafka,
            topics=[name.strip() for name in given["subscribe"].split(",")] if "subscribe" in given else None,
            pattern=given.get("subscribepattern"),
            start=_point(given, "starting", "latest" if is_stream else "earliest"),
            end=_point(given, "ending", "latest"),
            has_headers=_flag(given, "includeHeaders", "false"),
            fails_on_loss=_flag(given, "failOnDataLoss", "true"),
            min_partitions=_number(given, "minPartitions", 1, highest=_MAX_PARTITIONS),
            max_per_trigger=_number(given, "maxOffsetsPerTrigger", _MAX_NUMBER),
            timeout_s=_number(given, "kafkaConsumer.pollTimeoutMs", 120_000) / 1000,
        )

    @property
    def choice(self) -> TopicFilter:
        """The chosen topics."""
        return checked_choice("The source", self.topics, self.pattern, self.domain)

    def reader(self, **arguments: Any) -> Reader[Any]:
        """Opens a Reader of the chosen topics."""
        return Reader(
            self.topics,
            pattern=self.pattern,
            domain=self.domain,
            bootstrap_servers=self.servers,
            kafka=self.kafka,
            outage_timeout_s=self.timeout_s,
            **arguments,
        )


def _check_names(given: Mapping[str, str], *, is_stream: bool) -> None:
    known = [name for name, option in DATAFRAME_OPTIONS.items() if option != "until" or not is_stream]
    known += OWN_OPTIONS[frozenset({Kind.DATAFRAME})]
    for name in given:
        if not name.startswith("kafka.") and name not in map(str.lower, known):
            raise SettingsError(
                f"Unknown option{' for a stream' if is_stream else ''}: {name!r}",
                remedy=f"Use kafka.*, {', '.join(known)}",
            )
        if name.removeprefix("kafka.") in _PRIVATE_KEYS:
            raise SettingsError(
                f"Private key in an option: Spark would show {name} in query plans",
                remedy="Put the key in a file on each node, and set kafka.ssl.keystore.location",
            )
    for name in ("domain", "kafka.bootstrap.servers"):
        if name not in given:
            raise SettingsError(f"Missing option: {name}", remedy=f'Add .option("{name}", ...)')
    if ("subscribe" in given) == ("subscribepattern" in given):
        raise SettingsError("The source needs either subscribe or subscribePattern", remedy="Give exactly one of them")


def _flag(given: Mapping[str, str], name: str, default: str) -> bool:
    text = given.get(name.lower(), default)
    if text.lower() not in ("true", "false"):
        raise SettingsError(f"Invalid {name}: {text!r}", remedy="Use true or false")
    return text.lower() == "true"


def _number(given: Mapping[str, str], name: str, default: int, *, lowest: int = 1, highest: int = _MAX_NUMBER) -> int:
    text = given.get(name.lower(), str(default))
    if not (text.isdecimal() and len(text) <= len(str(highest)) and lowest <= int(text) <= highest):
        raise SettingsError(f"Invalid {name}: {text!r}", remedy=f"Use a whole number from {lowest} to {highest:,}")
    return int(text)


def _point(given: Mapping[str, str], side: str, default: str) -> Start:
    if f"{side}timestamp" in given:
        if f"{side}offsets" in given:
            raise SettingsError(f"{side}Offsets and {side}Timestamp cannot be combined", remedy="Give only one")
        time = datetime.fromtimestamp(_number(given, f"{side}Timestamp", 0, lowest=0) / 1000, UTC)
        if time > datetime.now(UTC):
            raise SettingsError(f"{side}Timestamp is in the future: {time}", remedy=f"Use {side}Offsets=latest")
        return time
    text = given.get(f"{side}offsets", default).strip()
    if text.lower() in ("earliest", "latest"):
        return "earliest" if text.lower() == "earliest" else "now"
    if text.lower().startswith(PUBLISHED):
        return _published(f"{side}Offsets", text)
    try:
        return parse_position(text)
    except SettingsError:
        raise SettingsError(
            f"Invalid {side}Offsets: {text!r}",
            remedy="Use earliest, latest, published:TIME or a value of the column position. Kafka's offsets are no "
            "point in the order",
        ) from None


def _published(name: str, text: str) -> Published:
    try:
        point = Published(datetime.fromisoformat(text[len(PUBLISHED) :].strip().upper()))
    except ValueError, SettingsError:
        remedy = "Give a time with a zone, as in published:2026-11-30T18:00Z"
        raise SettingsError(f"Invalid {name}: {text!r}", remedy=remedy) from None
    if point.time > datetime.now(UTC):
        raise SettingsError(f"{name} is in the future: {point}", remedy=f"Use {name}=latest")
    return point
