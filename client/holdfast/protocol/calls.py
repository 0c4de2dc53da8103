"""The calls that change the lock table: each request type, its table operation, and its response.

Cluster nodes and the stores share these definitions. The module does no I/O and checks no permissions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.protocol import bodies, operations, views
from holdfast.protocol.problems import Problem, problem_from_refusal
from holdfast.protocol.requests import CloseBody, RenewBody, Request, request_fields
from holdfast.protocol.routes import PATHS
from holdfast.table import outcomes
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table import Limits
    from holdfast.table.operations import Operation


@dataclass(frozen=True, slots=True)
class Call:
    """The definition of one API call that changes the lock table.

    Attributes:
        body: The request type.
        operation: Validates a request and builds its table operation, or raises `Problem`.
        success: The outcome type that means success.
        answer: Builds the response from a successful outcome.
        status: The status that the HTTP server sends on success.
    """

    body: type[msgspec.Struct]
    operation: Callable[[Any, Callable[[], str], Limits], Operation]
    success: type[outcomes.Outcome]
    answer: Callable[[Any], msgspec.Struct]
    status: int = 200


def _from_body_only(
    operation: Callable[[Any], Operation],
) -> Callable[[Any, Callable[[], str], Limits], Operation]:
    """Adapt an operation builder that takes only the request body to the signature of `Call.operation`."""
    return lambda body, _new_session, _limits: operation(body)


CALLS_BY_TYPE: Final[Mapping[type[Request], Call]] = {
    call.body: call
    for call in (
        Call(
            bodies.OpenBody,
            operations.open_session,
            outcomes.SessionOpened,
            lambda outcome: views.SessionView(
                outcome.session, outcome.ttl_ms, outcome.remaining_ms
            ),
            status=201,
        ),
        Call(
            RenewBody,
            _from_body_only(operations.renew_session),
            outcomes.Renewed,
            lambda outcome: views.RenewedView(outcome.remaining_ms, list(outcome.forced)),
        ),
        Call(
            CloseBody,
            _from_body_only(operations.close_session),
            outcomes.Closed,
            lambda outcome: views.SessionClosedView(list(outcome.released)),
        ),
        Call(bodies.AcquireBody, operations.acquire, outcomes.Granted, views.grant_view),
        Call(
            bodies.ReleaseBody,
            _from_body_only(operations.release),
            outcomes.Released,
            lambda _: views.ReleasedView(released=True),
        ),
        Call(
            bodies.CompleteBody,
            _from_body_only(operations.complete),
            outcomes.Completed,
            lambda outcome: views.CompletedView(True, outcome.remaining_ms),
        ),
        Call(
            bodies.CheckpointBody,
            _from_body_only(operations.checkpoint),
            outcomes.Checkpointed,
            lambda _: views.CheckpointWritten(written=True),
        ),
        Call(
            bodies.CancelBody,
            _from_body_only(operations.cancel),
            outcomes.Cancelled,
            lambda outcome: views.CancelledView(outcome.released),
        ),
        Call(
            bodies.ForceReleaseBody,
            _from_body_only(operations.force_release),
            outcomes.ForceReleased,
            lambda outcome: views.ForceReleasedView(list(outcome.tokens), outcome.floor),
        ),
        Call(
            bodies.ResolveBody,
            _from_body_only(operations.resolve),
            outcomes.Resolved,
            lambda outcome: views.ResolvedView(outcome.resolved),
        ),
    )
}
"""The calls that change the lock table, by request type."""

CALLS: Final[Mapping[str, Call]] = {PATHS[body]: call for body, call in CALLS_BY_TYPE.items()}
"""The calls that change the lock table, by URL path, for the HTTP server."""


def check_field_types(request: Request) -> Request:
    """Return a type-checked copy of a request, or raise a `Problem` that names the invalid field.

    Struct constructors check no types, and a request to a store passes through no decoder.
    """
    try:
        return msgspec.convert(request_fields(request), type(request))
    except msgspec.ValidationError as error:
        bodies.refuse_invalid(str(error))


def problem_for_outcome(outcome: outcomes.Outcome, session_ref: Callable[[str], str]) -> Problem:
    """Convert an unsuccessful table outcome to the error response for the caller."""
    if isinstance(outcome, outcomes.Refused):
        return problem_from_refusal(outcome, session_ref)
    if isinstance(outcome, outcomes.Withdrawn):
        detail = "this node was cut off from the leader during the wait; the lock was not acquired; retry"
        return Problem(Code.NO_LEADER, detail)
    if isinstance(outcome, outcomes.Detached):
        detail = (
            "a retry with the same request id superseded this waiting request; use its response"
        )
        return Problem(Code.UNKNOWN_OUTCOME, detail)
    raise TypeError(
        f"cannot build an error response from the unexpected outcome {type(outcome).__name__}"
    )
