"""Conversion of responses to the public result types. Durations become seconds, and `raw` keeps the fields of newer nodes.

Every client loads this module. The conversions that only an operator's call or a watch needs are in `history.py`, `reports.py`
and `transfer.py`, which those calls import.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from typing import Any

from msgspec import UNSET, Struct, UnsetType

from holdfast import wire
from holdfast.protocol import views
from holdfast.protocol.decoding import RawItems, decode_response
from holdfast.results.closed import Blocked, ClosedPage, Closure, Doubt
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
from holdfast.runtime.durations import ms_to_seconds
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
        owner=unset_to_none(view.owner),
        context=unset_to_none(view.context),
        ended_at=parse_optional_time(unset_to_none(view.ended_wall_ms)),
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
        note=unset_to_none(view.note),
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
            held=(unset_to_none(each.held_ms) or 0) / MS_PER_SECOND,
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
            waited=(unset_to_none(each.waited_ms) or 0) / MS_PER_SECOND,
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
        generation=unset_to_none(view.generation),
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


def parse_optional_time(wall_ms: int | None) -> datetime | None:
    """Convert Unix milliseconds to an aware `datetime`, passing None through."""
    return None if wall_ms is None else parse_time(wall_ms)


def parse_time(wall_ms: int) -> datetime:
    """Convert Unix milliseconds to an aware `datetime`."""
    return datetime.fromtimestamp(wall_ms / MS_PER_SECOND, UTC)


def unset_to_none[T](value: T | UnsetType) -> T | None:
    """Return the value of an optional field of a response, or None if the field is missing."""
    return None if value is UNSET else value


wire.prepare_structs(_StoreStatusView)
