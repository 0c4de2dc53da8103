"""The event log of the cluster: records of holds, the history of a key, the events of a watch.

Rule: parsing only, tolerant of fields that a newer node adds. Durations are seconds. `at` is the leader's wall clock, for people
to read; `revision` gives the order.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any

from holdfast.wire import CONTEXT_DONE, MS_PER_SECOND, REASON_FAILED


@dataclass(frozen=True, slots=True)
class Record:
    """One thing that happened to `keys`. `kind`: `granted`, `ended` (`ended` says how), `resolved` (an operator opened what was
    closed under this token), `forgotten` (a result is remembered no longer). What does not apply is None."""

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

    @property
    def failed(self) -> bool:
        """Return whether this is the end of a hold that was released after an error."""
        return (self.kind, self.ended, self.reason) == ("ended", "released", REASON_FAILED)

    @property
    def marked_done(self) -> bool:
        """Return whether an operator resolved the key as done, rather than reopening it."""
        return self.kind == "resolved" and self.context == CONTEXT_DONE


@dataclass(frozen=True, slots=True)
class LateWrite:
    """A resource has refused a write to `key` with `fence`, because it had seen `highest`. `at`: when the node that answered
    was told. Nodes keep the latest reports in memory, and not in the event log."""

    key: str
    fence: int
    highest: int
    at: datetime


@dataclass(frozen=True, slots=True)
class Restarted:
    """A watch could not continue without a gap, and began anew after `revision`. Read the present state now; the events from here
    on are complete."""

    revision: int


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """A piece of the history of a key, oldest first. `next`: pass it as `after`; None: this was the last. `first_revision`: the
    oldest record that is kept of any key; earlier ones have been dropped."""

    key: str
    records: tuple[Record, ...]
    next: int | None
    first_revision: int
    last_revision: int
    raw: Mapping[str, Any] = field(repr=False, compare=False)
    late_writes: tuple[LateWrite, ...] = ()


def record_of(raw: Mapping[str, Any]) -> Record:
    """One record, as history and events have it."""
    return Record(
        revision=int(raw["revision"]),
        kind=str(raw["kind"]),
        cluster_time=int(raw["cluster_ms"]) / MS_PER_SECOND,
        at=_at(raw["wall_ms"]),
        token=int(raw["token"]),
        keys=tuple(str(each) for each in raw["keys"]),
        owner=raw.get("owner"),
        context=raw.get("context"),
        mode=raw.get("mode"),
        limit=raw.get("limit"),
        waited=_seconds(raw.get("waited_ms")),
        held=_seconds(raw.get("held_ms")),
        ended=raw.get("ended"),
        operator=raw.get("operator"),
        reason=raw.get("reason"),
        raw=raw,
    )


def history_page_of(raw: Mapping[str, Any]) -> HistoryPage:
    """The answer of a read of history."""
    return HistoryPage(
        key=str(raw["key"]),
        records=tuple(record_of(each) for each in raw.get("records") or ()),
        next=raw.get("next"),
        first_revision=int(raw["first_revision"]),
        last_revision=int(raw["last_revision"]),
        raw=raw,
        late_writes=late_writes_of(raw),
    )


def late_writes_of(raw: Mapping[str, Any]) -> tuple[LateWrite, ...]:
    """Those in an answer, oldest first; none from a node of an earlier version."""
    return tuple(
        LateWrite(str(each["key"]), int(each["fence"]), int(each["highest"]), _at(each["wall_ms"]))
        for each in raw.get("late_writes") or ()
    )


def wall_ms(moment: datetime | float | None) -> int | None:
    """Unix milliseconds of a time of day: an aware `datetime`, or Unix seconds. Raises `ValueError` for a naive one, which would
    mean something else on each machine."""
    if moment is None:
        return None
    if isinstance(moment, datetime):
        if moment.tzinfo is None:
            raise ValueError("a time needs its zone, for example datetime.now(UTC)")
        moment = moment.timestamp()
    if moment < 0:
        raise ValueError("a time before 1970 has no events")
    return round(moment * MS_PER_SECOND)


def _at(wall_ms: int) -> datetime:
    return datetime.fromtimestamp(int(wall_ms) / MS_PER_SECOND, UTC)


def _seconds(milliseconds: int | None) -> float | None:
    return None if milliseconds is None else milliseconds / MS_PER_SECOND
