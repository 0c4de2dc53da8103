"""Conversion of lock events, history pages and explanations to their result types."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from holdfast import wire
from holdfast.protocol.decoding import RawItems, decode_response
from holdfast.protocol.history import history_views
from holdfast.results.explanation import Blocker, Durations, Explanation
from holdfast.results.parsing import (
    parse_lock_info,
    parse_optional_time,
    parse_time,
    parse_waiters,
    unset_to_none,
)
from holdfast.results.records import HistoryGap, HistoryPage, LateWrite, Record
from holdfast.runtime.durations import ms_to_seconds
from holdfast.wire import MS_PER_SECOND


def parse_event_record(raw: Mapping[str, Any]) -> Record:
    """Parse one lock event from a history response or a watch."""
    view = decode_response(raw, history_views.LockEventView)
    return Record(
        revision=view.revision,
        kind=view.kind,
        cluster_time=view.cluster_ms / MS_PER_SECOND,
        at=parse_time(view.wall_ms),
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
        gaps=tuple(map(parse_history_gap, unset_to_none(view.gaps) or ())),
    )


def parse_history_gap(view: wire.EventGap) -> HistoryGap:
    """Convert a range of lost events, from a history response or a node's report, to a `HistoryGap`."""
    return HistoryGap(
        view.first_revision,
        view.last_revision,
        parse_optional_time(view.from_wall_ms),
        parse_time(view.to_wall_ms),
    )


def parse_late_writes(reports: Sequence[history_views.LateWriteView]) -> tuple[LateWrite, ...]:
    """Parse the reports of stale writes in a response, oldest first."""
    return tuple(
        LateWrite(each.key, each.fence, each.highest, parse_time(each.wall_ms)) for each in reports
    )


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
