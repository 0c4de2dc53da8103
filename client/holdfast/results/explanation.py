"""Result types of `explain`: what blocks each waiter of a key, and recent wait and hold times."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from holdfast.results.locks import LockInfo, Waiter
from holdfast.results.records import LateWrite, Record


@dataclass(frozen=True, slots=True)
class Blocker:
    """A hold that blocks a waiter.

    Attributes:
        key: The key on which the hold and the waiter conflict.
        token: The token of the hold.
        session_ref: The public identifier of the holder's session.
        owner: The owner name that the holder gave.
        context: The name of the holding task or thread.
    """

    key: str
    token: int
    session_ref: str | None
    owner: str | None
    context: str | None


@dataclass(frozen=True, slots=True)
class Durations:
    """A summary of wait or hold times.

    Attributes:
        median: The lower median, in seconds.
        longest: The maximum, in seconds.
    """

    median: float
    longest: float


@dataclass(frozen=True, slots=True)
class Explanation:
    """A diagnosis of why requests wait for a key.

    Attributes:
        lock: The current state of the key.
        waits_for: Each waiter, in queue order, with the holds that block it.
        grants: The number of grants of the key since revision `since`.
        waited: How long those grants waited, or None without samples.
        held: How long the ended holds lasted, or None without samples.
        since: The first event log revision that the statistics cover.
        raw: The decoded response body.
        late_writes: Recently reported writes with a stale fencing token.
        since_time: The time of revision `since`. The statistics cover the key's newest 400 events.
        last_end: The event that ended the key's last hold, with its owner and time, if the history has one.
        horizon: The time at which the history begins. None without events.
    """

    lock: LockInfo
    waits_for: tuple[tuple[Waiter, tuple[Blocker, ...]], ...]
    grants: int
    waited: Durations | None
    held: Durations | None
    since: int
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    late_writes: tuple[LateWrite, ...] = ()
    since_time: datetime | None = None
    last_end: Record | None = None
    horizon: datetime | None = None
