"""Datagram loss and splits on purpose, for tests, demos and drills."""

import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import msgspec

from totalorder.common.user_input import parse_address, read_text
from totalorder.edge.core.messages import Address
from totalorder.edge.settings import check_range
from totalorder.errors import SettingsError


@dataclass(frozen=True, kw_only=True)
class Faults:
    """The datagrams that a member drops on purpose.

    Attributes:
        loss: The share of received datagrams to drop at random, from 0 to 1.
        block: The peers to cut off in both directions, each as "IP:PORT".
    """

    loss: float = 0.0
    block: Sequence[str] = ()

    def __post_init__(self) -> None:
        check_range("loss", self.loss, 0, 1)
        self.blocked()

    def blocked(self) -> frozenset[Address]:
        """Return the addresses in `block`."""
        return frozenset(parse_address("block", text, min_port=1) for text in self.block)


def read_faults(path: Path) -> Faults:
    """Return the faults in a JSON file. A file that does not exist means no faults.

    Raises:
        SettingsError: The file cannot be read or is invalid.
    """
    if not os.path.exists(path):
        return Faults()
    try:
        return Faults(**msgspec.json.decode(read_text(path, "the faults file", 1 << 16)))
    except (ValueError, TypeError, RecursionError, msgspec.DecodeError) as error:
        raise SettingsError(
            f"Invalid faults file: {path}: {error}", remedy='Write JSON like {"loss": 0.1, "block": ["10.0.0.5:7470"]}.'
        ) from error
