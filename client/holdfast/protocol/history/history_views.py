"""Response types based on the event log: history, explain and event streams.

An event has the same form in every response, and omits fields that do not apply. `openapi.yaml` describes these types.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

import msgspec

from holdfast.protocol import views
from holdfast.wire import EventGap

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.table.event_log import EventLog, EventRecord
    from holdfast.table.outcomes import Blocker, Explanation


class LockEventView(msgspec.Struct, omit_defaults=True, frozen=True):
    """A lock event in an API response."""

    revision: int
    kind: str
    cluster_ms: int
    wall_ms: int
    token: int
    keys: list[str]
    owner: str | None = None
    context: str | None = None
    mode: str | None = None
    limit: int | None = None
    waited_ms: int | None = None
    held_ms: int | None = None
    ended: str | None = None
    operator: str | None = None
    reason: str | None = None
    result_before: str | None = None
    result_after: str | None = None


class LateWriteView(msgspec.Struct, frozen=True):
    """A reported write that a resource rejected because its token `fence` was below `highest`."""

    key: str
    fence: int
    highest: int
    wall_ms: int


class HistoryPage(msgspec.Struct, frozen=True):
    """One page of a key's event history. The history of all keys begins at `first_revision` and `first_wall_ms`.

    `gaps` has the lost events within the request's range, on every page.
    """

    key: str
    records: list[LockEventView]
    next: int | None
    first_revision: int
    last_revision: int
    late_writes: list[LateWriteView] = []
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    first_wall_ms: int | None = None
    gaps: list[EventGap] | msgspec.UnsetType = msgspec.UNSET


class BlockerView(msgspec.Struct, frozen=True):
    """A hold that blocks a waiter, and the key on which they conflict."""

    key: str
    token: int
    session_ref: str = ""
    owner: str | None = None
    context: str | None = None


class ExplainedWaiter(views.QueuedView, frozen=True):
    """A waiter in an explain response, with the holds that block it."""

    waits_for: list[BlockerView] = msgspec.field(default_factory=list)


class DurationsView(msgspec.Struct, frozen=True):
    """The lower median and the maximum of a set of durations, in milliseconds."""

    p50: int
    max: int


class GrantStatistics(msgspec.Struct, frozen=True):
    """Wait and hold time statistics of a key's recent grants. Durations are null if there are no samples."""

    count: int
    waited_ms: DurationsView | None
    held_ms: DurationsView | None
    since_revision: int
    since_wall_ms: int | None = None


class ExplanationView(msgspec.Struct, frozen=True):
    """The response to an explain request: the state of a lock and the holds that block each waiter."""

    key: str
    holders: list[views.HolderView]
    waiters: list[ExplainedWaiter]
    queue_length: int
    closed: views.ClosedKeyView | None
    checkpoint: views.CheckpointView | None
    previous: views.PreviousHoldView | None
    grants: GrantStatistics
    late_writes: list[LateWriteView] = []
    consistency: str | msgspec.UnsetType = msgspec.UNSET
    age_ms: int | msgspec.UnsetType | None = msgspec.UNSET
    holder_count: int | msgspec.UnsetType = msgspec.UNSET
    last_end: LockEventView | None = None
    first_wall_ms: int | None = None


# -- a stream of events ----------------------------------------------------------------------------------------------------


class StreamStartEvent(msgspec.Struct, frozen=True):
    """The first message of an event stream: events after `revision` follow, and `first_revision` is the oldest retained."""

    revision: int
    first_revision: int = 0
    node: str = ""


class StreamEndEvent(msgspec.Struct, frozen=True):
    """The last message of an event stream that the server ends, with the reason."""

    reason: str = ""
    detail: str = ""
    first_revision: int = 0


def build_event_view(record: EventRecord, keys: Sequence[str] | None = None) -> LockEventView:
    """Convert an event to its response form, showing only `keys` if given."""
    view = build_stored_event_view(record, keys)
    if record.kind != "resolved" or record.mode is None:
        return view
    before, after = json.loads(record.mode)
    return msgspec.structs.replace(view, mode=None, result_before=before, result_after=after)


def build_stored_event_view(
    record: EventRecord, keys: Sequence[str] | None = None
) -> LockEventView:
    """Convert an event member by member, as an export needs it. `mode` of a `resolved` event has its results."""
    return LockEventView(
        record.revision,
        record.kind,
        record.cluster_ms,
        record.wall_ms,
        record.token,
        list(record.keys if keys is None else keys),
        *record[6:],
    )


def build_history_page(
    key: str, records: list[LockEventView], following: int | None, event_log: EventLog
) -> HistoryPage:
    """Build a page of a key's history that states the horizon of `event_log`."""
    first, first_wall_ms = event_log.find_horizon()
    return HistoryPage(
        key, records, following, first, event_log.last_revision, first_wall_ms=first_wall_ms
    )


def explanation_view(
    explanation: Explanation, session_ref: Callable[[str], str], waiters_shown_max: int
) -> ExplanationView:
    """Convert the lock table's explanation of a key to a response that hides session ids.

    The grant statistics are empty; `history_details.ExplanationSearch` adds them.
    """
    lock = views.build_lock_state_view(explanation.lock, session_ref, waiters_shown_max)
    # The machine explains the head of the queue; its bound may be smaller than ours.
    explained = zip(lock.waiters, explanation.blockers, strict=False)
    return ExplanationView(
        lock.key,
        lock.holders,
        [_explain_waiter(waiter, blockers, session_ref) for waiter, blockers in explained],
        lock.queue_length,
        lock.closed,
        lock.checkpoint,
        lock.previous,
        GrantStatistics(0, None, None, 0),
        holder_count=lock.holder_count,
    )


def _explain_waiter(
    waiter: views.QueuedView, blockers: Iterable[Blocker], session_ref: Callable[[str], str]
) -> ExplainedWaiter:
    waits_for = [
        BlockerView(each.key, each.token, session_ref(each.session), each.owner, each.context)
        for each in blockers
    ]
    return ExplainedWaiter(**msgspec.structs.asdict(waiter), waits_for=waits_for)
