"""The settings of a Session, validated before any request goes to a broker."""

from dataclasses import dataclass, field
from datetime import datetime
from typing import Literal, cast

from totalorder.control_keys import keys_in
from totalorder.sequencer.wire.signing import Signer
from totalorder.subscriber.live_position import AnyPosition
from totalorder.subscriber.start import Start
from totalorder.subscriber.validation import check_count, check_lease, check_name, check_seconds


@dataclass(frozen=True, kw_only=True)
class SessionSettings:
    """The settings of one subscriber process. See Subscriber for their meaning."""

    id: str
    domain: str
    lease_s: int = 86_400
    start_timeout_s: float = 60.0
    save_interval_s: float = 0.0
    max_buffered: int = 1_000
    max_waiting: int = 20_000
    stalled_after_s: float = 10.0
    start: Start | Literal["saved"] = "saved"
    skips_lost: bool = False
    receipts: bool = True
    control_key: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        check_name(self.id, self.domain)
        check_lease(self.lease_s)
        check_seconds("start_timeout_s", self.start_timeout_s)
        check_seconds("save_interval_s", self.save_interval_s, zero=True)
        check_seconds("stalled_after_s", self.stalled_after_s)
        check_count("max_buffered", self.max_buffered)
        check_count("max_waiting", self.max_waiting)
        self.signer()

    @property
    def place(self) -> AnyPosition | datetime | Literal["earliest"] | None:
        """The explicit start position, or None for "saved" and "now"."""
        return (
            None if self.start in ("saved", "now") else cast("AnyPosition | datetime | Literal['earliest']", self.start)
        )

    @property
    def ignores_saved(self) -> bool:
        """Whether the saved position is ignored."""
        return self.start != "saved"

    def signer(self) -> Signer | None:
        """Return the signer for requests, if any. Raises SettingsError if the key is not valid for this id."""
        if not self.control_key:
            return None
        key = next(iter(keys_in(self.control_key)), "")  # accept the whole contents of a key file
        return Signer(key=key, domain=self.domain, signer=self.id)
