"""Result types for lock events, as returned by history and watch calls. Durations are in seconds."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from holdfast.wire import CONTEXT_DONE, MS_PER_SECOND, REASON_FAILED


@dataclass(frozen=True, slots=True)
class Record:
    """One lock event. Attributes that do not apply to its kind are None.

    Attributes:
        revision: The position in the event log, which defines the order of events.
        kind: `granted`, `ended`, `resolved` (by an operator) or `forgotten` (a stored result expired).
        cluster_time: The replicated clock at the event, in seconds.
        at: The leader's wall clock at the event, for display only.
        token: The token of the hold concerned.
        keys: The keys concerned.
        owner: The owner name that the holder gave.
        context: The name of the holding task or thread.
        mode: `exclusive` or `shared`.
        limit: The number of permits, for a semaphore.
        waited: Seconds that the request waited for its grant.
        held: Seconds that the hold lasted.
        ended: How the hold ended: `released`, `completed`, `expired` or `forced`.
        operator: The operator who forced or resolved the hold.
        reason: The reason that the operator gave. The holder itself may report `failed`. A `once` attempt may also report
            `pending`, `lookup`, `no_effect` or `declined`; the last two are followed by a colon and the error's class.
        raw: The decoded event.
        result_before: The result that an operator has replaced or deleted.
        result_after: The result that an operator has stored.
    """

    revision: int
    kind: str
    cluster_time: float
    at: datetime
    token: int
    keys: tuple[str, ...]
    owner: str | None
    context: str | None
    mode: str | None
    limit: int | None
    waited: float | None
    held: float | None
    ended: str | None
    operator: str | None
    reason: str | None
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    result_before: str | None = None
    result_after: str | None = None

    @property
    def failed(self) -> bool:
        """Whether this event ends a hold that was released after an error."""
        return (self.kind, self.ended, self.reason) == ("ended", "released", REASON_FAILED)

    @property
    def marked_done(self) -> bool:
        """Whether an operator resolved the key as done, rather than reopening it."""
        return self.kind == "resolved" and self.context == CONTEXT_DONE


@dataclass(frozen=True, slots=True)
class LateWrite:
    """A reported write that a resource rejected because of a stale fencing token.

    Nodes keep recent reports in memory, outside the event log.

    Attributes:
        key: The key that guarded the write.
        fence: The stale token of the write.
        highest: The highest token that the resource had seen.
        at: When the responding node received the report.
    """

    key: str
    fence: int
    highest: int
    at: datetime


@dataclass(frozen=True, slots=True)
class Restarted:
    """A notice that a watch missed events and restarted. Re-read the current state when you receive it.

    Attributes:
        revision: The revision after which events are complete again.
    """

    revision: int


@dataclass(frozen=True, slots=True)
class HistoryGap:
    """A range of events that the responding node has lost to disk damage. Another node may still have these events.

    A query that meets the damage goes to another node, but an export that has begun breaks off. Another node inherits a gap only
    through the damaged node's snapshot or backup.

    Attributes:
        first_revision: The first lost revision.
        last_revision: The last lost revision.
        since: The time of the event before the gap, or None if it is unknown.
        until: The time of the event after the gap.
    """

    first_revision: int
    last_revision: int
    since: datetime | None
    until: datetime

    def __str__(self) -> str:
        since = "" if self.since is None else f"from {self.since:%Y-%m-%dT%H:%M:%SZ} "
        return (
            f"the history has a gap: revisions {self.first_revision} to {self.last_revision} "
            f"({since}until {self.until:%Y-%m-%dT%H:%M:%SZ}) were lost to damage"
        )


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """One page of the event history of a key.

    Attributes:
        key: The key.
        records: The events, oldest first, or newest first if the request had `before`.
        next: The `after` argument for the next page, or its `before` if the request had one. None on the last page.
        first_revision: The oldest revision retained for any key.
        last_revision: The newest revision in the event log.
        raw: The decoded response body.
        late_writes: Recently reported writes with a stale fencing token.
        horizon: The time of `first_revision`, at which the history begins. None without events.
        gaps: The ranges of requested events that the node has lost. They may have included events of this key.
    """

    key: str
    records: tuple[Record, ...]
    next: int | None
    first_revision: int
    last_revision: int
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    late_writes: tuple[LateWrite, ...] = ()
    horizon: datetime | None = None
    gaps: tuple[HistoryGap, ...] = ()


def to_unix_ms(moment: datetime | float | None) -> int | None:
    """Convert an aware `datetime` or Unix seconds to Unix milliseconds, passing None through.

    Raises:
        ValueError: The time is naive, and so would differ between machines, or is before 1970.
    """
    if moment is None:
        return None
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            raise ValueError("the datetime needs a time zone; use, for example, datetime.now(UTC)")
        moment = moment.timestamp()
    if moment < 0:
        raise ValueError(f"the time must not be before 1970; got {moment} Unix seconds")
    return round(moment * MS_PER_SECOND)
