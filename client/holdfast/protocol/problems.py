"""Error responses in the `application/problem+json` format (RFC 9457).

Handlers raise `Problem`, and any other error is converted to one. `code` is for programs, `field` names the field to correct,
and `detail` is for people. Errors are always JSON, even for msgpack callers, so that proxies and people can read them.
"""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.protocol import views
from holdfast.protocol.views import ProblemBody
from holdfast.table.limits.definitions import REPORTED_CYCLE_EDGES_MAX, REPORTED_HOLDERS_MAX
from holdfast.table.outcomes import Overloaded
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from holdfast.table.outcomes import Refused

RETRY_AFTER_MS: Final = {
    # About half an election at the default timing: the next attempt usually finds the new leader.
    Code.NO_LEADER: 300,
    # For refusals by the HTTP layer. A node's load shedding supplies its own delay.
    Code.OVERLOADED: 100,
}

FIELD_CHARS_MAX: Final = 200
"""The maximum length of a field name echoed in an error, since the caller controls the names of unknown fields."""

DETAIL_CHARS_MAX: Final = 700
"""The maximum length of an explanation. That of a seal must fit, with the longest address of a store."""

_TITLES: Final = {
    Code.BAD_REQUEST: "The request is not valid",
    Code.UNAUTHENTICATED: "A credential is needed",
    Code.FORBIDDEN: "Not allowed",
    Code.NOT_FOUND: "There is no such path",
    Code.NO_SUCH_SESSION: "There is no such session",
    Code.METHOD_NOT_ALLOWED: "The path does not take this method",
    Code.HELD: "The lock is held",
    Code.WAIT_TIMEOUT: "The wait timed out",
    Code.NOT_HELD: "Not held",
    Code.DEADLOCK: "Waiting would deadlock",
    Code.CLOSED: "The key is temporarily closed",
    Code.IN_DOUBT: "In doubt until an operator resolves it",
    Code.ALREADY_DONE: "The work was completed",
    Code.DECLINED: "The work ended with a final error",
    Code.CLUSTER_REPLACED: "The store may lack the records of finished work",
    Code.PAYLOAD_MISMATCH: "The key was used with different arguments",
    Code.NO_LONGER_KEPT: "Dropped from the event log",
    Code.CONFLICT: "The request conflicts with an earlier one",
    Code.SESSION_EXPIRED: "The session has ended",
    Code.TOO_LARGE: "The request is too large",
    Code.UPGRADE_REQUIRED: "Another protocol is needed",
    Code.UNSUPPORTED_MEDIA_TYPE: "The media type is not supported",
    Code.LIMIT_REACHED: "A limit is reached",
    Code.INTERNAL: "Internal server error",
    Code.NO_LEADER: "There is no leader at the moment",
    Code.OVERLOADED: "The node is overloaded",
    Code.UNKNOWN_OUTCOME: "The outcome is unknown",
}


@dataclass(eq=False, repr=False)
class Problem(Exception):
    """An error that is sent to the API caller as a problem response."""

    code: Code
    detail: str
    _: KW_ONLY
    field: str | None = None
    limit: str | None = None
    ended: str | None = None
    holders: list[views.HolderView] | None = None
    holder_count: int | None = None
    queue_length: int | None = None
    closed: views.ClosedKeyView | None = None
    cycle: list[views.DeadlockEdgeView] | None = None
    first_revision: int | None = None
    retry_after_ms: int | None = None
    headers: Mapping[str, str] | None = None

    def __post_init__(self) -> None:
        self.args = (self.detail,)
        if self.retry_after_ms is None:
            self.retry_after_ms = RETRY_AFTER_MS.get(self.code)

    @property
    def status(self) -> int:
        """The HTTP status for this error's code."""
        return wire.HTTP_STATUS[self.code]

    def body(self) -> ProblemBody:
        """Build the response body of this error, truncating overlong text."""
        code = self.code
        return ProblemBody(
            type=f"urn:holdfast:problem:{code}",
            title=_TITLES[code],
            status=self.status,
            detail=self.detail[:DETAIL_CHARS_MAX],
            code=code.value,
            field=self.field[:FIELD_CHARS_MAX] if self.field is not None else None,
            limit=self.limit,
            ended=self.ended,
            holders=self.holders,
            holder_count=self.holder_count,
            queue_length=self.queue_length,
            closed=self.closed,
            cycle=self.cycle,
            first_revision=self.first_revision,
            retry_after_ms=self.retry_after_ms,
        )


def bad_request(field: str, detail: str) -> Problem:
    """Build the 400 error for an invalid request field."""
    return Problem(Code.BAD_REQUEST, f"{field}: {detail}", field=field)


def problem_from_refusal(refused: Refused, session_ref: Callable[[str], str]) -> Problem:
    """Convert a lock table refusal to an API error that hides session ids."""
    code = Code(refused.code)
    held = code is Code.HELD
    # A refusal that was stored below format level 3 has the whole list of holders.
    listed = refused.holders[:REPORTED_HOLDERS_MAX]
    count = len(refused.holders) + refused.more_holders
    return Problem(
        code,
        refused.detail,
        field=refused.field,
        limit=refused.limit,
        ended=refused.ended,
        holders=[views.holder_view(h, session_ref) for h in listed] if held else None,
        holder_count=count if count > REPORTED_HOLDERS_MAX else None,
        queue_length=refused.queue_length if held else None,
        closed=views.build_closed_key_view(refused.closed) if refused.closed is not None else None,
        cycle=[
            views.deadlock_edge_view(step, session_ref)
            for step in refused.cycle[:REPORTED_CYCLE_EDGES_MAX]
        ]
        or None,
        retry_after_ms=refused.retry_after_ms if isinstance(refused, Overloaded) else None,
    )
