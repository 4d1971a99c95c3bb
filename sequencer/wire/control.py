"""Control records (requests and claims), the responses to requests, and their JSON encodings.

Requests are untrusted. `parse_request` raises only `BadRequest`, whose reason is returned to the sender in a rejection.
Reasons are written to the grants topic and a replay must reproduce them byte for byte, so do not reword them. Responses
(`Answer`) come from the sequencer, and a malformed one raises WireError.
"""

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from totalorder.errors import UpgradeNeeded, WireError
from totalorder.sequencer.wire.limits import (
    MAX_ANSWER_BYTES,
    MAX_CONTROL_BYTES,
    MAX_COUNT,
    MAX_KAFKA_TOPIC_CHARS,
    MAX_LEASE_S,
    MAX_PARTITION_NUMBER,
    MAX_STAMPS_PARTITIONS,
    MAX_TOPIC_ID_CHARS,
    MAX_TOPICS_PER_SUBSCRIPTION,
)
from totalorder.sequencer.wire.names import valid_id, valid_nonce, valid_topic
from totalorder.sequencer.wire.safe_json import parse_json
from totalorder.sequencer.wire.signing import RETIRE, Signatures, Signer
from totalorder.sequencer.wire.stamps import Source

VERSION = 1
"""The format version of requests and claims."""
ANSWER_VERSION = 2
_MAX_LONG = 2**63 - 1


_SIGNATURE = "signature"


class BadRequest(ValueError):
    """A control record is invalid. The message is the rejection reason that its sender receives."""

    def __init__(self, reason: str, *, id: str | None = None, nonce: str | None = None) -> None:  # noqa: A002
        super().__init__(reason)
        self.reason = reason
        self.id = id
        self.nonce = nonce


class Unsigned(BadRequest):
    """The domain requires signatures, and the request is not signed with a key that is authorized for it."""


@dataclass(frozen=True, kw_only=True)
class Subscribe:
    """Sets the topics of subscriber `id` to exactly `topics`, from the request's position in the total order.

    `generation` is the previous generation plus 1, and `nonce` identifies the process. `stamps_ends` are the end
    offsets of the stamps partitions that the process read before sending the request. All stamps that it will need come
    after them.
    """

    id: str
    generation: int
    nonce: str
    topics: tuple[str, ...]
    lease_s: int
    stamps_ends: Mapping[int, int]


@dataclass(frozen=True, kw_only=True)
class Unsubscribe:
    """Ends the subscription of `id`. Like any other change, it starts a new generation."""

    id: str
    generation: int
    nonce: str


@dataclass(frozen=True, kw_only=True)
class Withdraw(Unsubscribe):
    """Ends the subscription only if it was granted to this `nonce`.

    A process that has not seen the response to its request cannot know whether another process with the same id came
    first.
    """


@dataclass(frozen=True, kw_only=True)
class Renew:
    """Extends the lease of the current generation of `id`."""

    id: str
    generation: int
    nonce: str


@dataclass(frozen=True, kw_only=True)
class Retire:
    """Stops the stamping of the Kafka topic with this name and id, from the request's position in the total order.

    `totalorder topics retire` sends it, and so does the job when a topic has been deleted. `seen` holds the highest end
    offset that the job has sampled in each partition, and unstamped offsets below it are lost. It is an upper bound:
    offsets are sampled by topic name, so a sample taken during a deletion may come from the recreated topic. `id` and
    `nonce` identify the sender.
    """

    id: str
    nonce: str
    topic: str
    topic_id: str
    seen: Mapping[int, int]


@dataclass(frozen=True, kw_only=True)
class Skip:
    """Reports that Kafka deleted offsets `begin` to `end` (exclusive) of an event partition before they were stamped.

    Only the job sends it, in the batch that skips those offsets (`on_data_loss = "record"`). They will never be
    stamped. `id` and `nonce` identify the sender.
    """

    id: str
    nonce: str
    topic: str
    topic_id: str
    partition: int
    begin: int
    end: int


Request = Subscribe | Unsubscribe | Renew | Retire | Skip


@dataclass(frozen=True, kw_only=True)
class Claim:
    """Declares that checkpoint `owner` sequences the domain in this incarnation. Incarnations count from 1.

    The first claim of an incarnation in the log wins, and later ones have no effect. Sequencers write and read claims
    at start-up, and claims have no position in the total order. The owner repeats its claim to request a snapshot from
    its workers (snapshot.py).
    """

    incarnation: int
    owner: str


@dataclass(frozen=True, kw_only=True)
class Grant:
    """A subscription took effect at position `g` of the total order.

    `clock` is a consistent view of the clocks of `topics` and `former` at `g`. `next_offsets` holds a lower bound on
    the offsets of events after `g`, for each event partition that can contain them. `continuous` means that the
    previous subscription was live until `g`. Otherwise the stamps before `g` may lack the entries that order the
    `former` topics.
    """

    id: str
    generation: int
    nonce: str
    g: int
    offset: int
    topics: tuple[str, ...]
    former: tuple[str, ...]
    continuous: bool
    clock: Mapping[str, int]
    ids: Mapping[str, int]
    next_offsets: Mapping[Source, int]
    stamps_ends: Mapping[int, int]
    stamps_partitions: int
    min_subscriptions: int
    topic_by: str
    lease_s: int
    batch: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Ended:
    """A subscription ended at `g`. `reason` is "unsubscribed" or "expired". `clock` has its topics' final clocks."""

    id: str
    generation: int
    nonce: str
    g: int
    offset: int
    """The offset of the control record, or -1 for an expiry, which has no record."""
    reason: str
    clock: Mapping[str, int]
    batch: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Renewed:
    """A lease was extended until batch time `expires_ms`."""

    id: str
    generation: int
    nonce: str
    g: int
    offset: int
    expires_ms: int
    batch: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Repeated:
    """The request is a duplicate. The original response, at position `answered_g`, still applies."""

    id: str
    generation: int
    nonce: str
    g: int
    offset: int
    answered_g: int
    batch: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class _OfKafkaTopic:
    """The fields of a response about a Kafka topic.

    `lost` maps each partition with losses to its range of unstamped offsets, with an exclusive end.
    """

    id: str
    nonce: str
    g: int
    offset: int
    topic: str
    topic_id: str
    lost: Mapping[int, tuple[int, int]]
    batch: int
    incarnation: int


@dataclass(frozen=True, kw_only=True)
class Retired(_OfKafkaTopic):
    """No event of a Kafka topic is stamped after `g`. The lost ranges extend to the last sampled end offsets."""


@dataclass(frozen=True, kw_only=True)
class Skipped(_OfKafkaTopic):
    """Reports at `g` the offsets that were deleted before they were stamped, except those already reported."""


@dataclass(frozen=True, kw_only=True)
class Rejection:
    """A control record was rejected. `id` and `nonce` are empty if they could not be read.

    `generation` is the id's current generation, or 0 if it has none. The next request must use this value plus 1.
    """

    id: str
    nonce: str
    generation: int
    g: int
    offset: int
    reason: str
    batch: int
    incarnation: int


Answer = Grant | Ended | Renewed | Repeated | Retired | Skipped | Rejection
Link = Grant | Ended
"""A response that changes a subscription. These responses form a chain per id, ordered by generation."""
_ANSWER_KINDS: dict[str, type[Any]] = {
    "grant": Grant,
    "ended": Ended,
    "renewed": Renewed,
    "repeated": Repeated,
    "retired": Retired,
    "skipped": Skipped,
    "rejection": Rejection,
}
_CLAIM = "claim"
_CLAIM_KEYS = {"v", "kind", "incarnation", "owner"}
_MAX_CLAIM_BYTES = 512
_MAX_DEPTH = 32
_NOT_SIGNED = "not signed"
_REQUEST_KEYS = {
    "subscribe": {"v", "kind", "id", "generation", "nonce", "topics", "lease_s", "stamps_ends"},
    "unsubscribe": {"v", "kind", "id", "generation", "nonce"},
    "withdraw": {"v", "kind", "id", "generation", "nonce"},
    "renew": {"v", "kind", "id", "generation", "nonce"},
    "retire": {"v", "kind", "id", "nonce", "topic", "topic_id", "seen"},
    "skip": {"v", "kind", "id", "nonce", "topic", "topic_id", "partition", "begin", "end"},
}


def encode_request(request: Request, signer: Signer | None = None) -> bytes:
    """Encodes a request as the JSON value of a control record, and signs it if a signer is given."""
    record: dict[str, Any] = {"v": VERSION, "kind": type(request).__name__.lower(), **vars(request)}
    for name in ("stamps_ends", "seen"):
        if name in record:
            record[name] = {str(partition): end for partition, end in record[name].items()}
    content = _ENCODER.encode(record).encode()
    if signer is None:
        return content
    return _ENCODER.encode(record | {_SIGNATURE: signer.sign(content)}).encode()


def signer_of(request: Request) -> str:
    """Returns the name whose key must sign the request. Topics are shared, so no subscriber may retire or skip them."""
    return RETIRE if isinstance(request, Retire | Skip) else request.id


def encode_claim(claim: Claim) -> bytes:
    """Encodes a claim as the JSON value of a control record."""
    return _ENCODER.encode({"v": VERSION, "kind": _CLAIM, **vars(claim)}).encode()


def claim_in(value: bytes | None) -> Claim | None:
    """Returns the claim in a control record, or None for any other record, including a malformed claim."""
    if value is None or len(value) > _MAX_CLAIM_BYTES or b'"claim"' not in value:
        return None
    try:
        record = _load(value)
        if record.keys() != _CLAIM_KEYS or record["kind"] != _CLAIM or not valid_nonce(record["owner"]):
            return None
        _integer(record, "v", VERSION, VERSION)
        return Claim(incarnation=_integer(record, "incarnation", 1, _MAX_LONG), owner=record["owner"])
    except BadRequest:
        return None


def parse_request(value: bytes, signatures: Signatures | None = None) -> Request:
    """Parses the value of a control record.

    Raises BadRequest unless it is a valid request, and Unsigned if a required signature is missing or wrong. Without
    `signatures`, any signature is ignored.
    """
    record = _load(value)
    signature = record.pop(_SIGNATURE, None)
    id_, nonce = record.get("id"), record.get("nonce")
    known_id = id_ if isinstance(id_, str) and valid_id(id_) else None
    known_nonce = nonce if isinstance(nonce, str) and valid_nonce(nonce) else None
    try:
        request = _parse_fields(record, known_id, known_nonce)
    except BadRequest as bad:
        raise BadRequest(bad.reason, id=known_id, nonce=known_nonce) from None
    if signatures is not None and not signatures.hold(_ENCODER.encode(record).encode(), signer_of(request), signature):
        raise Unsigned(f"{_NOT_SIGNED} with {_KEY_WANTED[type(request)]}", id=known_id, nonce=known_nonce)
    return request


def refuses_as_unsigned(answer: Answer) -> bool:
    """Returns whether the response rejects its request as unsigned."""
    return isinstance(answer, Rejection) and answer.reason.startswith(_NOT_SIGNED)


def without_signature(value: bytes) -> bytes:
    """Returns the same control record with its signature removed."""
    try:
        return encode_request(parse_request(value))
    except BadRequest:
        return value


def may_be_kind(word: bytes, value: bytes) -> bool:
    """Returns whether a control record could be of this kind, so that most records need not be parsed.

    JSON can spell the kind with Unicode escapes, so any record that contains one is a candidate.
    """
    return word in value or b"\\u" in value


def skips_in(values: Iterable[bytes], signatures: Signatures | None = None) -> Iterator[Skip]:
    """Yields the valid skip requests among the control records."""
    for value in values:
        if may_be_kind(b"skip", value):
            with suppress(BadRequest):
                request = parse_request(value, signatures)
                if isinstance(request, Skip):
                    yield request


_KEY_WANTED: dict[type[Request], str] = dict.fromkeys(
    (Subscribe, Unsubscribe, Withdraw, Renew), "the control key of this id (control_key)"
) | dict.fromkeys((Retire, Skip), "the domain's control key (control_key_file)")


def _load(value: bytes) -> dict[str, Any]:
    if len(value) > MAX_CONTROL_BYTES:
        raise BadRequest(f"the record has more than {MAX_CONTROL_BYTES} bytes, the limit")
    try:
        record = _DECODER.decode(value.decode("utf-8"))
        _check_depth(record)
    except ValueError, RecursionError:
        raise BadRequest("the record is not JSON in UTF-8 with unique keys") from None
    if not isinstance(record, dict):
        raise BadRequest("the record is not a JSON object")
    return record


def _check_depth(value: object) -> None:
    """Raises ValueError for deep nesting. Python's own limit depends on its version and on the caller's stack."""
    level = [value]
    for _ in range(_MAX_DEPTH):
        inner = (each.values() if isinstance(each, dict) else each for each in level if isinstance(each, dict | list))
        if not (level := [item for items in inner for item in items]):
            return
    raise ValueError("nested too deeply")


def _no_constant(name: str) -> Any:
    raise ValueError(name)


def _unique_keys(pairs: Sequence[tuple[str, Any]]) -> dict[str, Any]:
    found = dict(pairs)
    if len(found) != len(pairs):
        raise ValueError("duplicate key")
    return found


_DECODER = json.JSONDecoder(parse_constant=_no_constant, object_pairs_hook=_unique_keys)
_ENCODER = json.JSONEncoder(separators=(",", ":"), sort_keys=True, ensure_ascii=False)


def _parse_fields(record: Mapping[str, Any], id_: str | None, nonce: str | None) -> Request:
    if type(record.get("v")) is not int or record["v"] != VERSION:
        raise BadRequest(f"version {_short(record.get('v'))} is unknown; this sequencer reads version {VERSION}")
    kind = record.get("kind")
    keys = _REQUEST_KEYS.get(kind) if isinstance(kind, str) else None
    if keys is None:
        raise BadRequest(f"kind {_short(kind)} is unknown; known are {', '.join(sorted(_REQUEST_KEYS))}")
    if record.keys() != keys:
        odd = sorted(record.keys() ^ keys)
        raise BadRequest(f"fields are missing or unknown: {_short(', '.join(odd))}")
    if id_ is None:
        raise BadRequest("id is not 1 to 128 of the characters A-Z a-z 0-9 . _ : @ -")
    if nonce is None:
        raise BadRequest("nonce is not 1 to 64 of the characters A-Z a-z 0-9 . _ : @ -")
    if kind in ("retire", "skip"):
        return (_retire if kind == "retire" else _skip)(record, id_, nonce)
    generation = _integer(record, "generation", 1, _MAX_LONG)
    if kind == "subscribe":
        return Subscribe(
            id=id_,
            generation=generation,
            nonce=nonce,
            topics=_topics(record["topics"]),
            lease_s=_integer(record, "lease_s", 0, MAX_LEASE_S),
            stamps_ends=_ends("stamps_ends", record["stamps_ends"], MAX_STAMPS_PARTITIONS),
        )
    if kind == "renew":
        return Renew(id=id_, generation=generation, nonce=nonce)
    return (Unsubscribe if kind == "unsubscribe" else Withdraw)(id=id_, generation=generation, nonce=nonce)


def _retire(record: Mapping[str, Any], id_: str, nonce: str) -> Retire:
    return Retire(
        id=id_,
        nonce=nonce,
        topic=_kafka_text(record, "topic", MAX_KAFKA_TOPIC_CHARS),
        topic_id=_kafka_text(record, "topic_id", MAX_TOPIC_ID_CHARS),
        seen=_ends("seen", record["seen"], MAX_PARTITION_NUMBER),
    )


def _skip(record: Mapping[str, Any], id_: str, nonce: str) -> Skip:
    begin = _integer(record, "begin", 0, MAX_COUNT - 1)
    return Skip(
        id=id_,
        nonce=nonce,
        topic=_kafka_text(record, "topic", MAX_KAFKA_TOPIC_CHARS),
        topic_id=_kafka_text(record, "topic_id", MAX_TOPIC_ID_CHARS),
        partition=_integer(record, "partition", 0, MAX_PARTITION_NUMBER),
        begin=begin,
        end=_integer(record, "end", begin + 1, MAX_COUNT),
    )


def _integer(record: Mapping[str, Any], name: str, minimum: int, maximum: int) -> int:
    value = record[name]
    if type(value) is not int or not minimum <= value <= maximum:
        raise BadRequest(f"{name} {_short(value)} is not an integer from {minimum} to {maximum}")
    return value


def _topics(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not value:
        raise BadRequest("topics is not a list with at least one name")
    if len(value) > MAX_TOPICS_PER_SUBSCRIPTION:
        raise BadRequest(f"{len(value)} topics; the limit is {MAX_TOPICS_PER_SUBSCRIPTION} for a subscription")
    for topic in value:
        if not valid_topic(topic):
            raise BadRequest(f"topic {_short(topic)} is not a usable name")
    if len(set(value)) != len(value):
        raise BadRequest("a topic stands twice in topics")
    return tuple(sorted(value))


def _kafka_text(record: Mapping[str, Any], name: str, max_length: int) -> str:
    value = record[name]
    if not isinstance(value, str) or not 0 < len(value) <= max_length or not value.isascii() or not value.isprintable():
        raise BadRequest(f"{name} {_short(value)} is not text of 1 to {max_length} characters of ASCII")
    return value


def _ends(name: str, value: object, limit: int) -> dict[int, int]:
    odd = BadRequest(f"{name} is not an object of partition numbers and offsets")
    if not isinstance(value, dict) or len(value) > limit:
        raise odd
    ends: dict[int, int] = {}
    for partition, end in value.items():
        small = partition.isascii() and partition.isdigit() and str(int(partition[:9])) == partition
        if not small or type(end) is not int or not 0 <= end <= _MAX_LONG:
            raise odd
        ends[int(partition)] = end
    return ends


def _short(value: object) -> str:
    text = repr(value)
    return text if len(text) <= 60 else text[:57] + "..."


def answer_key(answer: Answer) -> bytes:
    """Returns a response's key on the compacted grants topic. Only a `Grant` or `Ended` may replace a grant."""
    if isinstance(answer, Grant | Ended):
        return answer.id.encode()
    if isinstance(answer, Renewed):
        return f"renew/{answer.id}".encode()
    if isinstance(answer, Retired):
        return f"retired/{answer.topic}/{answer.topic_id}".encode()
    if isinstance(answer, Skipped):
        return f"skipped/{answer.offset}".encode()
    return f"reject/{answer.offset}".encode()


def encode_answer(answer: Answer) -> bytes:
    """Encodes a response as the JSON value of a grants record. Equal responses give equal bytes."""
    record = {"v": ANSWER_VERSION, "kind": type(answer).__name__.lower(), **vars(answer)}
    if isinstance(answer, Grant):
        record["next_offsets"] = sorted([*source, offset] for source, offset in answer.next_offsets.items())
        record["stamps_ends"] = {str(partition): end for partition, end in answer.stamps_ends.items()}
    if isinstance(answer, Retired | Skipped):
        record["lost"] = {str(partition): offsets for partition, offsets in answer.lost.items()}
    return _ENCODER.encode(record).encode()


def decode_answer(value: bytes) -> Answer:
    """Decodes a record from the grants topic. Raises WireError if the sequencer cannot have written it.

    Fields added by a later release are ignored (see docs/reference/formats.md).
    """
    try:
        record = parse_json(value, MAX_ANSWER_BYTES)
        version, kind = record.pop("v"), record.pop("kind")
    except (ValueError, KeyError, AttributeError, TypeError) as error:
        raise WireError(
            f"Invalid record on the grants topic: it is not a response ({error!r})", remedy=_FOREIGN
        ) from None
    if version == 1:
        raise UpgradeNeeded(
            f"Outdated grants format: the response has version 1, but this release reads {ANSWER_VERSION}"
        )
    if version != ANSWER_VERSION:
        raise WireError(
            f"Unsupported grants format: the response has version {_short(version)}, but this release reads "
            f"{ANSWER_VERSION}",
            remedy="Upgrade totalorder for this process",
        )
    try:
        shape = _ANSWER_KINDS[kind]
        if kind == "grant":
            _read_grant(record)
        if kind in ("retired", "skipped"):
            record["lost"] = {int(part): _lost(*offsets) for part, offsets in record["lost"].items()}
        _check_types(record)
        answer: Answer = shape(**{name: record[name] for name in shape.__dataclass_fields__})
    except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
        raise WireError(
            f"Invalid record on the grants topic: a response of kind {_short(kind)} is malformed: {error}",
            remedy=_FOREIGN,
        ) from None
    return answer


_FOREIGN = "Only the sequencer may write to this topic. Find the other writer and revoke its access"


def _read_grant(record: dict[str, Any]) -> None:
    record["topics"] = tuple(record["topics"])
    record["former"] = tuple(record["former"])
    record["next_offsets"] = {Source(*source): offset for *source, offset in record["next_offsets"]}
    record["stamps_ends"] = {int(partition): end for partition, end in record["stamps_ends"].items()}
    clock = record["clock"]
    if clock.keys() != {*record["topics"], *record["former"]}:
        raise ValueError("the clock does not match the topics of the subscription")
    if record["ids"].keys() != clock.keys():
        raise ValueError("ids are missing")
    if len(set(record["ids"].values())) < len(clock):
        raise ValueError("two topics have the same id")
    if type(record["continuous"]) is not bool or record["min_subscriptions"] not in (1, 2):
        raise ValueError("continuous or min_subscriptions is out of range")
    partitions = record["stamps_partitions"]
    if type(partitions) is not int or not 1 <= partitions <= MAX_STAMPS_PARTITIONS:
        raise ValueError(f"stamps_partitions is not from 1 to {MAX_STAMPS_PARTITIONS}")


def _lost(first: object, end: object) -> tuple[int, int]:
    if type(first) is not int or type(end) is not int or not 0 <= first < end <= _MAX_LONG:
        raise ValueError("invalid range of lost offsets")
    return first, end


_COUNTS = {"g", "offset", "generation", "batch", "incarnation", "expires_ms", "answered_g", "lease_s"}
_TEXTS = {"id", "nonce", "topic", "topic_id", "reason", "topic_by"}
_MIN_VALUES = {"offset": -1}
"""An expiry has no control record, so its offset is -1."""


def _check_types(record: Mapping[str, Any]) -> None:
    for name in _COUNTS & record.keys():
        _check_count(name, record[name], _MIN_VALUES.get(name, 0))
    for name in _TEXTS & record.keys():
        _check_text(name, record[name])
    for source in record.get("next_offsets", ()):
        _check_text("the topic name of an event partition", source.topic)
        _check_text("the topic id of an event partition", source.topic_id)
        if type(source.partition) is not int or not 0 <= source.partition <= MAX_PARTITION_NUMBER:
            raise ValueError("the number of an event partition is out of range")
    for name in ("clock", "ids", "next_offsets", "stamps_ends"):
        counts: Iterable[object] = record[name].values() if name in record else ()
        for count in counts:
            _check_count(name, count, 0)
    for name in record.get("clock", ()):
        _check_text("a topic", name)


def _check_count(name: str, value: object, least: int) -> None:
    if type(value) is not int or not least <= value <= _MAX_LONG:
        raise ValueError(f"{name} is not an integer from {least} to {_MAX_LONG}")


def _check_text(name: str, value: object) -> None:
    if not isinstance(value, str):
        raise ValueError(f"{name} is not text")
    value.encode()  # raises ValueError for a lone surrogate, which logs and tables cannot store
