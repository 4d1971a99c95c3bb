"""The names of a domain's internal topics, name validation, and the mapping of topics to stamps partitions."""

import hashlib
import re
from dataclasses import dataclass

from totalorder.errors import SettingsError
from totalorder.sequencer.wire.limits import MAX_CODE_VERSION_CHARS, MAX_ID_CHARS, MAX_NONCE_CHARS, MAX_TOPIC_CHARS

_DOMAIN = re.compile(r"[A-Za-z0-9][A-Za-z0-9_-]{0,99}(\.[A-Za-z0-9_-]{1,60})*")
_ID = re.compile(rf"[A-Za-z0-9._:@-]{{1,{MAX_ID_CHARS}}}")
_NONCE = re.compile(rf"[A-Za-z0-9._:@-]{{1,{MAX_NONCE_CHARS}}}")
_LIVE = "live:"
FEDERATION_PREFIX = "#sites/"
"""What precedes a federation's name in a key that could also be a domain's."""


@dataclass(frozen=True, kw_only=True)
class DomainTopics:
    """The names of a domain's internal Kafka topics (see docs/internals/protocol.md)."""

    domain: str

    def __post_init__(self) -> None:
        if len(self.domain) > 200 or not _DOMAIN.fullmatch(self.domain):
            raise SettingsError(
                f"Invalid domain name: {self.domain!r}",
                remedy="Use at most 200 letters, digits, '-', '_' and inner dots",
            )

    @property
    def control(self) -> str:
        """Subscription requests and the sequencers' claims. It has one partition and never expires."""
        return f"{self.domain}.control"

    @property
    def stamps(self) -> str:
        """The stamps. The number of partitions changes only through a split."""
        return f"{self.domain}.stamps"

    @property
    def grants(self) -> str:
        """The responses to control records. It has one partition and is compacted."""
        return f"{self.domain}.grants"

    @property
    def positions(self) -> str:
        """The subscribers' saved positions. It is compacted."""
        return f"{self.domain}.positions"

    @property
    def receipts(self) -> str:
        """The subscribers' records of the events that they delivered to their applications."""
        return f"{self.domain}.receipts"

    @property
    def cuts(self) -> str:
        """The offset ranges of each batch. It has one partition and is retained as long as the stamps."""
        return f"{self.domain}.cuts"

    @property
    def slices(self) -> str:
        """The slice log, which decides the order. It has one partition and is retained as long as the stamps."""
        return f"{self.domain}.slices"

    @property
    def state(self) -> str:
        """The latest snapshot of the sequencer's state. It has one partition, and the job deletes older snapshots."""
        return f"{self.domain}.state"

    @property
    def services(self) -> str:
        """The event topic in which the domain's services order their ticks and commands. The first one creates it."""
        return f"{self.domain}.services"

    @property
    def history(self) -> str:
        """The log in which the replicas of the domain's services record their results. It is not ordered."""
        return f"{self.domain}.history"

    def replaceable(self) -> frozenset[str]:
        """Returns the internal topics that the job creates again at its next start if they were deleted."""
        return frozenset({self.receipts, self.slices, self.state})

    def own(self) -> frozenset[str]:
        """Returns all internal topics of the domain. None of them can be an event topic."""
        return frozenset(
            {self.control, self.stamps, self.grants, self.positions, self.receipts, self.cuts, self.slices, self.state}
        )


def stamps_partition(topic: str, partitions: int) -> int:
    """Returns a pub/sub topic's stamps partition. It uses a stable hash of the name, so any client can compute it."""
    return int.from_bytes(hashlib.blake2b(topic.encode(), digest_size=8).digest(), "big") % partitions


def is_split(partitions: int, others: int) -> bool:
    """Returns whether one partition count is a multiple of the other, as a split requires (docs/adr/0030)."""
    return not max(partitions, others) % min(partitions, others)


def valid_code_version(value: object) -> bool:
    """Returns whether a value can be a subscriber's `code_version`."""
    return isinstance(value, str) and 0 < len(value) <= MAX_CODE_VERSION_CHARS and value.isprintable()


def valid_id(value: object) -> bool:
    """Returns whether a value is a valid subscriber id. '/' is excluded because it is the separator in record keys."""
    return isinstance(value, str) and _ID.fullmatch(value) is not None


def valid_nonce(value: object) -> bool:
    """Returns whether a value is a valid process nonce."""
    return isinstance(value, str) and _NONCE.fullmatch(value) is not None


def valid_topic(value: object) -> bool:
    """Returns whether a value is a valid pub/sub topic name: a non-empty UTF-8 string within the length limit."""
    if not isinstance(value, str) or not 0 < len(value) <= MAX_TOPIC_CHARS:
        return False
    try:
        value.encode()
    except UnicodeEncodeError:
        return False
    return True


def live_nonce(nonce: str) -> str:
    """Marks a random nonce as that of a live subscriber. The length stays, because stores keep a note after it."""
    return _LIVE + nonce[len(_LIVE) :]


def is_live_nonce(nonce: str) -> bool:
    """Returns whether the process with this nonce delivers events without waiting for their stamps."""
    return nonce.startswith(_LIVE)


def log_digest(log: str) -> str:
    """Returns the six characters that stand for the Kafka id of a site's stamps topic in a federation's position."""
    return hashlib.blake2b(log.encode(), digest_size=3).hexdigest()
