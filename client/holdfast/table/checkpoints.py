"""Storage of checkpoints, and eviction of those that failed holds left behind.

Invariant: `State.evictable` lists keys of `State.checkpoints` in the same order, oldest failure first. These checkpoints give way
to new ones, so a program whose blocks often raise cannot exhaust the checkpoint limits.
"""

from __future__ import annotations

from holdfast.table.outcomes import Refused, StoredCheckpoint
from holdfast.table.rules.refusals import limit_reached
from holdfast.table.state import State


def store_checkpoint(state: State, keys: tuple[str, ...], note: StoredCheckpoint) -> Refused | None:
    """Store `note` for each key, evicting others as needed. A refusal changes nothing."""
    limits, stored = state.limits, state.checkpoints
    size = _checkpoint_size_bytes(note)
    count_max = max(limits.checkpoints_max, len(stored))  # a lowered limit only stops growth
    bytes_max = max(limits.checkpoint_bytes_max, state.tally.checkpoint_bytes)
    dropped = [key for key in keys if key in stored]
    excess_count = len(stored) - len(dropped) + len(keys) - count_max
    excess_bytes = state.tally.checkpoint_bytes + len(keys) * size - bytes_max
    excess_bytes -= sum(_checkpoint_size_bytes(stored[key]) for key in dropped)
    for key in state.evictable:
        if excess_count <= 0 and excess_bytes <= 0:
            break
        state.effort += 1
        if key not in keys:
            dropped.append(key)
            excess_count -= 1
            excess_bytes -= _checkpoint_size_bytes(stored[key])
    if excess_count > 0:
        return limit_reached("checkpoints_max", limits.checkpoints_max, "keys with a checkpoint")
    if excess_bytes > 0:
        return limit_reached(
            "checkpoint_bytes_max", limits.checkpoint_bytes_max, "bytes of checkpoints"
        )
    for key in dropped:
        drop_checkpoint(state, key)
    for key in keys:
        stored[key] = note
        state.tally.checkpoint_bytes += size
    return None


def drop_checkpoint(state: State, key: str) -> None:
    """Delete the checkpoint of `key`, if it has one."""
    note = state.checkpoints.pop(key, None)
    if note is not None:
        state.tally.checkpoint_bytes -= _checkpoint_size_bytes(note)
        state.evictable.pop(key, None)


def keep_checkpoint_for_next_holder(state: State, key: str, *, evictable: bool) -> None:
    """Keep the checkpoint of `key`, if it has one, for the next holder."""
    state.evictable.pop(key, None)
    if evictable and key in state.checkpoints:
        state.checkpoints[key] = state.checkpoints.pop(key)
        state.evictable[key] = None


def _checkpoint_size_bytes(note: StoredCheckpoint) -> int:
    return len(note.value.encode())
