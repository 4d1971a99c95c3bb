"""Stores the state that the source gives a recovered or converted checkpoint in its first batch."""

from dataclasses import replace

from totalorder.jobs.storage.files import FileStore
from totalorder.sequencer.state import State, encode_cold, encode_hot
from totalorder.streaming.checkpoint.directory import seed_digest, write_seed
from totalorder.streaming.checkpoint.domain_record import RecoveryPoint
from totalorder.streaming.checkpoint.offset_log import BatchEnd
from totalorder.streaming.source.rows import InitialState, encode_seed


def write_initial_state(store: FileStore, state: State, begin: BatchEnd) -> RecoveryPoint:
    """Writes the state from which a new query starts at `begin`. Returns the domain record's reference to it."""
    # The counts can be much larger than the rest of the state, so the processor recomputes them when it loads it.
    seed = encode_seed(InitialState(hot=encode_hot(state.hot), cold=encode_cold(replace(state.cold, counts={}))))
    write_seed(store, seed)
    return RecoveryPoint(batch=state.hot.batch, begin=begin, seeds=(seed_digest(seed),))
