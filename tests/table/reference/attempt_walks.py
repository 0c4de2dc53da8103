"""Seeded operations that concentrate on attempts, failed holds and their checkpoints."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import Final

from holdfast import wire
from holdfast.table import Acquire, Operation

from .drawing import LEVEL_5_ACTS, TIGHT, WIDE, Aimed, as_attempt, walk_operation

FEW_RECORDS: Final = replace(WIDE, done_max=2, checkpoints_max=2, checkpoint_bytes_max=9)
FEW_BYTES: Final = replace(TIGHT, done_max=3, done_bytes_max=wire.RESULT_BYTES_MAX + 4, quotas=())
"""Room for one held attempt and a short result."""
ACTS: Final = (*LEVEL_5_ACTS, *("checkpoint",) * 6, *("resolve",) * 4, "force one", "complete")


def attempt_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a level-5 operation, or one of the general walk."""
    if rng.random() < 0.45:
        return Aimed(rng.choice(ACTS), rng.randrange(1000))
    operation = walk_operation(rng)
    if isinstance(operation, Acquire) and rng.random() < 0.4:
        return as_attempt(operation, rng.randrange(1000))
    return operation


def store_walk_operation(rng: random.Random) -> Operation | Aimed:
    """Draw a change of the limits, a completion, or an operation of the level-5 walk."""
    if rng.random() < 0.2:
        act = rng.choice(("set limits", "set limits", "complete", "complete", "complete again"))
        return Aimed(act, rng.randrange(10_000))
    return attempt_walk_operation(rng)
