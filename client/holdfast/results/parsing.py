"""Conversion of responses to the public result types. Durations become seconds, and `raw` keeps the fields of newer nodes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any, cast

from msgspec import UNSET, Struct, UnsetType

from holdfast import wire
from holdfast.protocol import views
from holdfast.protocol.decoding import RawItems, decode_response
from holdfast.protocol.history import history_views
from holdfast.results.closed import Blocked, ClosedPage, Closure, Doubt
from holdfast.results.explanation import Blocker, Durations, Explanation
from holdfast.results.granted import convert_checkpoint, convert_previous
from holdfast.results.locks import (
    ClusterInfo,
    GrantPause,
    Holder,
    LockInfo,
    LockPage,
    NodeInfo,
    Waiter,
)
from holdfast.results.records import HistoryGap, HistoryPage, LateWrite, Record, ms_to_seconds
from holdfast.results.transfer import RecordPage, VerificationPeriod
from holdfast.wire import MS_PER_SECOND


def parse_closed_key(view: views.ClosedKeyView) -> Closure:
    """Parse the `closed` field of a lock or error response."""
    return Closure(
        key=view.key,
        by=view.by,
        token=view.token,
        ended=view.ended,
        remaining=ms_to_seconds(view.remaining_ms),
        result=view.result,
        owner=_unset_to_none(view.owner),
        context=_unset_to_none(view.context),
        ended_at=parse_optional_time(_unset_to_none(view.ended_wall_ms)),
        doubt=None if view.doubt is UNSET else _parse_doubt(view.doubt),
    )


def _parse_doubt(view: wire.DoubtView) -> Doubt:
    return Doubt(
        age=view.age_ms / MS_PER_SECOND,
        error=view.error,
        arguments=view.arguments,
        check_after=ms_to_seconds(view.check_after_ms),
        later_attempts=view.later_attempts,
        later_age=ms_to_seconds(view.later_age_ms),
        later_at=parse_optional_time(view.later_wall_ms),
        later_error=view.later_error,
        recovering=view.recovering,
        note=_unset_to_none(view.note),
        has_empty_note=view.has_empty_note is True,
    )


def parse_closed_page(raw: Mapping[str, Any]) -> ClosedPage:
    """Parse the response to a listing of closed keys."""
    view = decode_response(raw, views.ClosedPage)
    return ClosedPage(tuple(map(parse_closed_key, view.closed)), view.next, raw)


def parse_deadlock_cycle(cycle: Sequence[views.DeadlockEdgeView]) -> tuple[Blocked, ...]:
    """Parse the `cycle` field of a deadlock error response."""
    return tuple(
        Blocked(each.session_ref, each.context, each.owner, each.key, each.token) for each in cycle
    )


def parse_holders(holders: Sequence[views.HolderView]) -> tuple[Holder, ...]:
    """Parse the `holders` field of a lock or error response."""
    return tuple(
        Holder(
            token=each.token,
            session_ref=each.session_ref or None,
            owner=each.owner,
            mode=each.mode,
            remaining=each.remaining_ms / MS_PER_SECOND,
            limit=each.limit,
            context=each.context,
            held=(_unset_to_none(each.held_ms) or 0) / MS_PER_SECOND,
        )
        for each in holders
    )


def parse_waiters(waiters: Sequence[views.QueuedView]) -> tuple[Waiter, ...]:
    """Parse the `waiters` field of a lock response."""
    return tuple(
        Waiter(
            session_ref=each.session_ref or None,
            owner=each.owner,
            keys=tuple(each.keys),
            mode=each.mode,
            remaining_wait=each.remaining_wait_ms / MS_PER_SECOND,
            limit=each.limit,
            context=each.context,
            waited=(_unset_to_none(each.waited_ms) or 0) / MS_PER_SECOND,
        )
        for each in waiters
    )


def parse_lock_info(raw: Mapping[str, Any]) -> LockInfo:
    """Parse the response to a read of one key."""
    view = decode_response(raw, views.LockState)
    waiters = parse_waiters(view.waiters)
    return LockInfo(
        key=view.key,
        holders=parse_holders(view.holders),
        waiters=waiters,
        queue_length=view.queue_length or len(waiters),
        raw=raw,
        closed=None if view.closed is None else parse_closed_key(view.closed),
        checkpoint=convert_checkpoint(view.checkpoint),
        previous=convert_previous(view.previous),
        generation=_unset_to_none(view.generation),
    )


def parse_lock_page(raw: Mapping[str, Any]) -> LockPage:
    """Parse the response to a lock listing."""
    view = decode_response(raw, views.LockPage)
    return LockPage(
        tuple(map(parse_lock_info, decode_response(raw, RawItems).locks)), view.next, raw
    )


class _PauseView(Struct, frozen=True):
    """The fields of a store's `RunningPause`. Its `token` is 0 if there is no sign of a loss."""

    left_ms: int
    reason: str
    token: int


class _StoreStatusView(Struct, frozen=True):
    """What a SQL or Redis store adds to the status of a node."""

    pause: _PauseView | None = None


def parse_pause(raw: Mapping[str, Any]) -> GrantPause | None:
    """Parse the running pause in a status response, if it has one."""
    view = decode_response(raw, _StoreStatusView).pause
    if view is None:
        return None
    return GrantPause(view.left_ms / MS_PER_SECOND, view.reason, is_after_loss=view.token != 0)


def parse_cluster_info(raw: Mapping[str, Any]) -> ClusterInfo:
    """Parse the cluster status response of `GET /v1/cluster`."""
    view = decode_response(raw, views.ClusterView)
    nodes = tuple(
        NodeInfo(each.name, each.http, each.raft, each.state, each.match_index)
        for each in view.nodes
    )
    return ClusterInfo(
        node=view.node,
        leader=view.leader,
        term=view.term,
        nodes=nodes,
        commit_index=view.commit_index,
        applied_index=view.applied_index,
        cluster_time=view.cluster_time_ms / MS_PER_SECOND,
        raw=raw,
        pause=parse_pause(raw),
    )


def parse_event_record(raw: Mapping[str, Any]) -> Record:
    """Parse one lock event from a history response or a watch."""
    view = decode_response(raw, history_views.LockEventView)
    return Record(
        revision=view.revision,
        kind=view.kind,
        cluster_time=view.cluster_ms / MS_PER_SECOND,
        at=_to_datetime(view.wall_ms),
        token=view.token,
        keys=tuple(view.keys),
        owner=view.owner,
        context=view.context,
        mode=view.mode,
        limit=view.limit,
        waited=ms_to_seconds(view.waited_ms),
        held=ms_to_seconds(view.held_ms),
        ended=view.ended,
        operator=view.operator,
        reason=view.reason,
        raw=raw,
        result_before=view.result_before,
        result_after=view.result_after,
    )


def parse_history_page(raw: Mapping[str, Any]) -> HistoryPage:
    """Parse the response to a history request."""
    view = decode_response(raw, history_views.HistoryPage)
    return HistoryPage(
        key=view.key,
        records=tuple(map(parse_event_record, decode_response(raw, RawItems).records)),
        next=view.next,
        first_revision=view.first_revision,
        last_revision=view.last_revision,
        raw=raw,
        late_writes=parse_late_writes(view.late_writes),
        horizon=parse_optional_time(view.first_wall_ms),
        gaps=tuple(map(parse_history_gap, _unset_to_none(view.gaps) or ())),
    )


def parse_history_gap(view: wire.EventGap) -> HistoryGap:
    """Convert a range of lost events, from a history response or a node's report, to a `HistoryGap`."""
    return HistoryGap(
        view.first_revision,
        view.last_revision,
        parse_optional_time(view.from_wall_ms),
        _to_datetime(view.to_wall_ms),
    )


def parse_late_writes(reports: Sequence[history_views.LateWriteView]) -> tuple[LateWrite, ...]:
    """Parse the reports of stale writes in a response, oldest first."""
    return tuple(
        LateWrite(each.key, each.fence, each.highest, _to_datetime(each.wall_ms))
        for each in reports
    )


def parse_optional_time(wall_ms: int | None) -> datetime | None:
    """Convert Unix milliseconds to an aware `datetime`, passing None through."""
    return None if wall_ms is None else _to_datetime(wall_ms)


def _to_datetime(wall_ms: int) -> datetime:
    return datetime.fromtimestamp(wall_ms / MS_PER_SECOND, UTC)


def parse_explanation(raw: Mapping[str, Any]) -> Explanation:
    """Parse the response to an explain request."""
    view = decode_response(raw, history_views.ExplanationView)
    last_end = decode_response(raw, RawItems).last_end
    blockers = [
        tuple(
            Blocker(each.key, each.token, each.session_ref or None, each.owner, each.context)
            for each in waiter.waits_for
        )
        for waiter in view.waiters
    ]
    figures = view.grants
    return Explanation(
        lock=parse_lock_info(raw),
        waits_for=tuple(zip(parse_waiters(view.waiters), blockers, strict=True)),
        grants=figures.count,
        waited=_parse_durations(figures.waited_ms),
        held=_parse_durations(figures.held_ms),
        since=figures.since_revision,
        raw=raw,
        late_writes=parse_late_writes(view.late_writes),
        since_time=parse_optional_time(figures.since_wall_ms),
        last_end=parse_event_record(last_end) if last_end else None,
        horizon=parse_optional_time(view.first_wall_ms),
    )


def _parse_durations(view: history_views.DurationsView | None) -> Durations | None:
    if view is None:
        return None
    return Durations(view.p50 / MS_PER_SECOND, view.max / MS_PER_SECOND)


def parse_periods(body: Mapping[str, Any]) -> list[VerificationPeriod]:
    """Parse the response that lists the verification periods."""
    return [
        VerificationPeriod(
            each.prefix,
            each.age_ms / MS_PER_SECOND,
            each.remaining_ms / MS_PER_SECOND,
            cast("wire.VerificationCause", each.cause),
            each.reason,
            each.operator,
            each.refuses,
        )
        for each in decode_response(body, views.PeriodsView).periods
    ]


def parse_record_page(body: Mapping[str, Any]) -> RecordPage:
    """Parse the response to `read_records`: one page of exported results and in-doubt keys."""
    view = decode_response(body, views.RecordPageView)
    return RecordPage(view.records, view.next, view.floor)


def _unset_to_none[T](value: T | UnsetType) -> T | None:
    return None if value is UNSET else value
