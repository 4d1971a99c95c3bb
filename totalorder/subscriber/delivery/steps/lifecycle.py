"""The states of a delivery machine, and the table of its transitions.

Only PREDICTED and DELIVERING deliver. A machine may read before its grant, so it may also meet a stamp gap before it.
No input leads from a halt back to DELIVERING: a successor takes over instead.
"""

from enum import Enum, auto


class MachineState(Enum):
    """Where a machine is in its life."""

    AWAITING_GRANT = auto()
    """Grants to other processes are history, and do not fence this one."""
    PREDICTED = auto()
    """The grant is certain to come. Previous processes may deliver all events before it."""
    DELIVERING = auto()
    HALTED_AWAITING_GRANT = auto()
    HALTED = auto()
    """Stamps were deleted before they were read. Responses and acknowledgements still count."""
    FINISHED = auto()
    """All events of the subscription are ordered. A takeover still fences this process."""
    DROPPED = auto()
    """The application has discarded its pending events."""


class Input(Enum):
    """A cause of a transition."""

    GRANT = auto()
    """The id was granted to this process."""
    PREDICTION = auto()
    STAMP_GAP = auto()
    END = auto()
    """Delivery has reached an unsubscription or the expiry of the lease."""
    DROP = auto()


TRANSITIONS = {
    MachineState.AWAITING_GRANT: {
        Input.GRANT: MachineState.DELIVERING,
        Input.PREDICTION: MachineState.PREDICTED,
        Input.STAMP_GAP: MachineState.HALTED_AWAITING_GRANT,
        Input.DROP: MachineState.DROPPED,
    },
    MachineState.PREDICTED: {
        Input.GRANT: MachineState.DELIVERING,
        Input.STAMP_GAP: MachineState.HALTED_AWAITING_GRANT,
        Input.DROP: MachineState.DROPPED,
    },
    MachineState.DELIVERING: {
        Input.GRANT: MachineState.DELIVERING,
        Input.STAMP_GAP: MachineState.HALTED,
        Input.END: MachineState.FINISHED,
        Input.DROP: MachineState.DROPPED,
    },
    MachineState.HALTED_AWAITING_GRANT: {
        Input.GRANT: MachineState.HALTED,
        Input.STAMP_GAP: MachineState.HALTED_AWAITING_GRANT,
        Input.DROP: MachineState.DROPPED,
    },
    MachineState.HALTED: {
        Input.GRANT: MachineState.HALTED,
        Input.STAMP_GAP: MachineState.HALTED,
        Input.DROP: MachineState.DROPPED,
    },
    MachineState.FINISHED: {Input.STAMP_GAP: MachineState.FINISHED, Input.DROP: MachineState.DROPPED},
    MachineState.DROPPED: {Input.STAMP_GAP: MachineState.DROPPED, Input.DROP: MachineState.DROPPED},
}
_GRANTED = (MachineState.DELIVERING, MachineState.HALTED, MachineState.FINISHED)
_DELIVERING = (MachineState.PREDICTED, MachineState.DELIVERING)
_HALTED = (MachineState.HALTED_AWAITING_GRANT, MachineState.HALTED)
_OVER = (MachineState.FINISHED, MachineState.DROPPED)


class Lifecycle:
    """The current state. Only `process` changes it."""

    def __init__(self) -> None:
        self.state = MachineState.AWAITING_GRANT

    def process(self, cause: Input) -> None:
        """Make the transition for an input."""
        allowed = TRANSITIONS[self.state]
        assert cause in allowed, f"a delivery machine in state {self.state.name} cannot process {cause.name}"
        self.state = allowed[cause]

    @property
    def is_granted(self) -> bool:
        """Whether this process holds the id, so that a grant to another one fences it."""
        return self.state in _GRANTED

    @property
    def is_delivering(self) -> bool:
        """Whether events may be ordered now."""
        return self.state in _DELIVERING

    @property
    def is_halted(self) -> bool:
        """Whether only a successor can deliver the pending events."""
        return self.state in _HALTED

    @property
    def is_over(self) -> bool:
        """Whether no more events will be ordered."""
        return self.state in _OVER
