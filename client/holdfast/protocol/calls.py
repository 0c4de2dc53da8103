"""Every call that changes something: its body, the operation that it becomes, and the response to a success.

Rule: one entry for each call, for all that serve it: a node of a cluster over HTTP, and the table in a program's own process
(`holdfast.stores.memory.store`). Pure. The node checks the rights of the caller.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from holdfast import wire
from holdfast.protocol import bodies, views
from holdfast.protocol import operations as requests
from holdfast.protocol.problems import Problem, of_refusal
from holdfast.table.outcomes import (
    Cancelled,
    Checkpointed,
    Closed,
    Completed,
    Detached,
    ForceReleased,
    Granted,
    Outcome,
    Refused,
    Released,
    Renewed,
    Resolved,
    SessionOpened,
    Withdrawn,
)
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table import Limits
    from holdfast.table.operations import Operation

B = TypeVar("B", bound=msgspec.Struct)


@dataclass(frozen=True, slots=True)
class Call:
    """`operation(body, new_session, limits)` raises `Problem`; `answer(outcome)` is for an outcome of type `success`."""

    body: type[msgspec.Struct]
    operation: Callable[[Any, Callable[[], str], Limits], Operation]
    success: type[Outcome]
    answer: Callable[[Any], msgspec.Struct]
    status: int = 200


def _of_body(
    operation: Callable[[Any], Operation],
) -> Callable[[Any, Callable[[], str], Limits], Operation]:
    """For a call that needs nothing but its body."""
    return lambda body, _new_session, _limits: operation(body)


CALLS: Final[Mapping[str, Call]] = {
    f"{wire.API_PREFIX}{path}": call
    for path, call in {
        "/sessions": Call(
            bodies.OpenBody,
            requests.open_session,
            SessionOpened,
            lambda it: views.SessionView(it.session, it.ttl_ms, it.remaining_ms),
            status=201,
        ),
        "/sessions/renew": Call(
            bodies.SessionBody,
            _of_body(requests.renew_session),
            Renewed,
            lambda it: views.RenewedView(it.remaining_ms, list(it.forced)),
        ),
        "/sessions/close": Call(
            bodies.SessionBody,
            _of_body(requests.close_session),
            Closed,
            lambda it: views.SessionClosedView(list(it.released)),
        ),
        "/locks/acquire": Call(bodies.AcquireBody, requests.acquire, Granted, views.grant_view),
        "/locks/release": Call(
            bodies.ReleaseBody,
            _of_body(requests.release),
            Released,
            lambda _: views.ReleasedView(released=True),
        ),
        "/locks/complete": Call(
            bodies.CompleteBody,
            _of_body(requests.complete),
            Completed,
            lambda it: views.CompletedView(True, it.remaining_ms),
        ),
        "/locks/checkpoint": Call(
            bodies.CheckpointBody,
            _of_body(requests.checkpoint),
            Checkpointed,
            lambda _: views.CheckpointWritten(written=True),
        ),
        "/locks/cancel": Call(
            bodies.CancelBody,
            _of_body(requests.cancel),
            Cancelled,
            lambda it: views.CancelledView(it.released),
        ),
        "/locks/force-release": Call(
            bodies.ForceReleaseBody,
            _of_body(requests.force_release),
            ForceReleased,
            lambda it: views.ForceReleasedView(list(it.tokens), it.floor),
        ),
        "/locks/resolve": Call(
            bodies.ResolveBody,
            _of_body(requests.resolve),
            Resolved,
            lambda it: views.ResolvedView(it.resolved),
        ),
    }.items()
}
"""By path."""


def as_body(fields: Mapping[str, Any], kind: type[B]) -> B:
    """A body that is there as a mapping, checked as one that came over a wire. Raises `Problem` that names the field."""
    try:
        return msgspec.convert(fields, kind)
    except msgspec.ValidationError as error:
        bodies.refuse_invalid(str(error))


def problem_of(outcome: Outcome, session_ref: Callable[[str], str]) -> Problem:
    """The problem for an outcome that is not a success."""
    if isinstance(outcome, Refused):
        return of_refusal(outcome, session_ref)
    if isinstance(outcome, Withdrawn):
        detail = "this node was cut off from the leader while the caller waited; nothing was acquired; ask again"
        return Problem(Code.NO_LEADER, detail)
    if isinstance(outcome, Detached):
        detail = "another caller asked again under the same request id and waits now in place of this one"
        return Problem(Code.UNKNOWN_OUTCOME, detail)
    raise TypeError(f"a call was answered with {type(outcome).__name__}")
