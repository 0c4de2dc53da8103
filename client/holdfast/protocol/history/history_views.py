"""Response types based on the event log: history, explain and event streams.

An event has the same form in every response, and omits fields that do not apply.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Annotated

import msgspec

from holdfast import wire
from holdfast.protocol import views
from holdfast.wire import EventGap, document

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from holdfast.table.event_log import EventLog, EventRecord
    from holdfast.table.outcomes import Blocker, Explanation


class LockEventView(msgspec.Struct, omit_defaults=True, frozen=True):
    """An event of the history. `granted`: a hold began. `ended`: a hold ended.

    `resolved`: an operator reopened the key that this token closed. `forgotten`: a stored result expired. Fields that do not apply
    to the kind are absent.

    The end of a failed hold has `ended` "released" and `reason` "failed". A `resolved` record with `context` "done" marked the key
    as done instead of opening it; one with "new_idempotency_key" started a generation. The mark `not_done` also writes a `resolved`
    record. So does an import, with `reason` "imported", and `context` "done" for a result or else "imported".

    The `reason` of an attempt's end is "failed", "pending", "lookup", "no_effect" or "declined", and absent after an ordinary
    result. A colon and the error's class may follow the last two.
    """

    revision: wire.Positive
    """The number of the event: 1, 2, 3, ... over the whole cluster."""
    kind: Annotated[str, document(enum="holdfast.table.event_log:Kind")]
    cluster_ms: wire.Milliseconds
    wall_ms: wire.Milliseconds
    """Unix milliseconds by the leader's clock, for display only."""
    token: wire.Token
    keys: Annotated[list[wire.Key], document(minItems=1)]
    owner: wire.Owner | None = None
    context: wire.Context | None = None
    mode: wire.Mode | None = None
    limit: wire.Permits | None = None
    waited_ms: wire.Milliseconds | None = None
    """The time in the queue; only with `granted`."""
    held_ms: wire.Milliseconds | None = None
    """The duration of the hold; only with `ended`."""
    ended: wire.Ended | None = None
    operator: wire.Operator | None = None
    reason: wire.Reason | None = None
    result_before: wire.Value | None = None
    """The result that a `resolved` event deleted or replaced."""
    result_after: wire.Value | None = None
    """The result that a `resolved` event stored."""


class LateWriteView(msgspec.Struct, frozen=True):
    """A write that a resource rejected for a stale fence."""

    key: wire.Key
    fence: wire.Token
    """The fence of the rejected write."""
    highest: wire.Token
    """The highest fence that the resource had seen for the key."""
    wall_ms: wire.Milliseconds
    """When this node received the report, in Unix milliseconds."""


_LATE_WRITES_MAX = "holdfast_coordinator.http.routes.late_writes:REPORTS_PER_RESPONSE_MAX"
LateWrites = Annotated[list[LateWriteView], document("LateWrites", maxItems=_LATE_WRITES_MAX)]
"""The latest 20 writes that resources rejected for a stale fence, oldest first, as reported to this node since it started."""


class HistoryPage(msgspec.Struct, frozen=True):
    """One page of a key's event history."""

    key: wire.Key
    records: list[LockEventView]
    next: wire.Count | None
    """Pass as `after`, or as `before` if the request had it, for the next page. Null on the last page."""
    first_revision: wire.Count
    """The oldest retained revision of any key."""
    last_revision: wire.Count
    late_writes: LateWrites = []
    consistency: wire.Local = msgspec.UNSET
    age_ms: wire.Age = msgspec.UNSET
    first_wall_ms: wire.Count | None = None
    """The time of `first_revision` in Unix milliseconds. Null if there are no events."""
    gaps: wire.HistoryGaps[list[EventGap]] | msgspec.UnsetType = msgspec.UNSET
    """The lost events within the requested range, on every page. Absent if there are none."""


class BlockerView(msgspec.Struct, frozen=True):
    """A hold that has to end before a waiter is granted, and the key on which they conflict."""

    key: wire.Key
    token: wire.Token
    session_ref: wire.SessionRef = ""
    owner: wire.Owner | None = None
    context: wire.Context | None = None


_Blockers = Annotated[
    list[BlockerView], document(maxItems="holdfast.table.queries.views:BLOCKERS_MAX")
]


class ExplainedWaiter(views.QueuedView, frozen=True):
    """A waiter in an explain response, with the holds that block it."""

    waits_for: _Blockers = msgspec.field(default_factory=list)


class DurationsView(msgspec.Struct, frozen=True):
    """The lower median and the maximum of a set of durations, in milliseconds."""

    p50: wire.Milliseconds
    max: wire.Milliseconds


class GrantStatistics(msgspec.Struct, frozen=True):
    """Statistics of a key's grants since `since_revision`. The durations are null if there are no samples."""

    count: wire.Count
    waited_ms: DurationsView | None
    """The time from the request to the grant."""
    held_ms: DurationsView | None
    """The time from the grant to its end."""
    since_revision: wire.Count
    since_wall_ms: wire.Count | None = None
    """The time of `since_revision` in Unix milliseconds."""


class ExplanationView(msgspec.Struct, frozen=True):
    """The response to an explain request: the state of a lock and the holds that block each waiter."""

    key: wire.Key
    holders: list[views.HolderView]
    """At most 100 holders, oldest first."""
    waiters: list[ExplainedWaiter]
    queue_length: wire.Count
    closed: views.ClosedKeyView | None
    checkpoint: views.CheckpointView | None
    previous: views.PreviousHoldView | None
    grants: GrantStatistics
    late_writes: LateWrites = []
    consistency: wire.Local = msgspec.UNSET
    age_ms: wire.Age = msgspec.UNSET
    holder_count: wire.Count | msgspec.UnsetType = msgspec.UNSET
    """The total number of holders, if `holders` is truncated."""
    last_end: LockEventView | None = None
    """The key's newest `ended` event."""
    first_wall_ms: wire.Count | None = None
    """The time at which the retained history begins, as in `HistoryPage`."""


# -- a stream of events ----------------------------------------------------------------------------------------------------


class StreamStartEvent(msgspec.Struct, frozen=True):
    """The data of the event `at`, which is the first message of an event stream."""

    revision: wire.Count
    """The stream starts after this revision."""
    first_revision: wire.Count = 0
    """The oldest retained revision."""
    node: str = ""
    heartbeat_ms: wire.Milliseconds = 10_000
    """The time without an event after which the node sends a heartbeat."""


class StreamEndEvent(msgspec.Struct, frozen=True):
    """The data of the event `gone`, which is the last message of an event stream that the server ends."""

    reason: Annotated[
        str, document(enum=("no_longer_kept", "no_leader", "slow_reader", "stopping"))
    ] = ""
    detail: str = ""
    first_revision: wire.Count = 0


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
    """Convert `record` field by field, for export. A `resolved` event keeps its old and new results in the `mode` field."""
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


wire.prepare_structs(*globals().values())
