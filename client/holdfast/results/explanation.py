"""Result types of `explain`: what blocks each waiter of a key, and recent wait and hold times."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from holdfast.results.locks import LockInfo, Waiter, parse_lock_info, parse_waiters
from holdfast.results.records import (
    LateWrite,
    Record,
    parse_event_record,
    parse_late_writes,
    parse_optional_time,
)
from holdfast.runtime.mistakes import AlwaysTrue
from holdfast.wire import MS_PER_SECOND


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
class Explanation(AlwaysTrue):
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
        horizon: The time at which the history begins. None without events, or from an older node.
    """

    _truth_remedy = "call is_locked(key) to see whether the key is held"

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


def parse_explanation(raw: Mapping[str, Any]) -> Explanation:
    """Parse the response to an explain request."""
    waiters = raw.get("waiters") or ()
    blockers = [
        tuple(_parse_blocker(each) for each in waiter.get("waits_for") or ()) for waiter in waiters
    ]
    figures = raw["grants"]
    return Explanation(
        lock=parse_lock_info(raw),
        waits_for=tuple(zip(parse_waiters(raw.get("waiters")), blockers, strict=True)),
        grants=int(figures["count"]),
        waited=_parse_durations(figures.get("waited_ms")),
        held=_parse_durations(figures.get("held_ms")),
        since=int(figures["since_revision"]),
        raw=raw,
        late_writes=parse_late_writes(raw),
        since_time=parse_optional_time(figures.get("since_wall_ms")),
        last_end=parse_event_record(raw["last_end"]) if raw.get("last_end") else None,
        horizon=parse_optional_time(raw.get("first_wall_ms")),
    )


def _parse_blocker(raw: Mapping[str, Any]) -> Blocker:
    return Blocker(
        key=str(raw["key"]),
        token=int(raw["token"]),
        session_ref=raw.get("session_ref"),
        owner=raw.get("owner"),
        context=raw.get("context"),
    )


def _parse_durations(raw: Mapping[str, Any] | None) -> Durations | None:
    if raw is None:
        return None
    return Durations(int(raw["p50"]) / MS_PER_SECOND, int(raw["max"]) / MS_PER_SECOND)
