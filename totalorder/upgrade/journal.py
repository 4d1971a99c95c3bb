"""The journal: what an upgrade has done so far. It is kept in `before-upgrade/` in the checkpoint directory."""

import json
from dataclasses import asdict, dataclass
from typing import Any, Self

from totalorder.errors import StateError
from totalorder.upgrade.conversion import OffsetMap

VERSION = 1
FOLDER = "before-upgrade"
JOURNAL = f"{FOLDER}/journal.json"


@dataclass(frozen=True, kw_only=True)
class Journal:
    """Describes the verified copies in Kafka. Once it is saved, the old records are no longer needed.

    Attributes:
        batch: The domain's last batch.
        g: The last global sequence number.
        subscriptions: The number of live subscriptions.
        records: The number of converted records.
        discarded_requests: The number of requests that the old job had not read.
        starts: The offset of the first converted record in each partition, by topic.
        digests: The new digest of the last batch in each stamps partition.
        stamps: For each stamps partition, the new offset of each batch.
        receipts: For each receipts partition, the new offset of each old one.
        grants: The same for the grants topic.
    """

    batch: int
    g: int
    subscriptions: int
    records: int
    discarded_requests: int
    starts: dict[str, list[int]]
    digests: list[str]
    stamps: list[OffsetMap]
    receipts: list[OffsetMap]
    grants: OffsetMap

    def encode(self) -> str:
        """Returns the journal as JSON text."""
        return json.dumps({"version": VERSION, **asdict(self)}) + "\n"

    @classmethod
    def decode(cls, text: str, where: str) -> Self:
        """Parses the output of `encode`. Raises StateError if it is damaged or has another version."""
        try:
            content = json.loads(text)
            if (version := content.pop("version")) != VERSION:
                raise ValueError(f"it has version {version!r}, and this release reads {VERSION}")
            maps = {name: [_offset_map(each) for each in content[name]] for name in ("stamps", "receipts")}
            return cls(**content | maps | {"grants": _offset_map(content["grants"])})
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise StateError(
                f"Cannot read the upgrade journal {where}/{JOURNAL}: {error!r:.200}",
                remedy="Finish the upgrade with the release that started it, or restore the file from a backup",
            ) from None


def _offset_map(content: Any) -> OffsetMap:
    return OffsetMap([(int(number), int(offset)) for number, offset in content["pieces"]])
