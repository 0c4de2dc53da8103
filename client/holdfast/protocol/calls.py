"""The calls that change the lock table: each request type, its table operation, and its response.

Cluster nodes and the stores share these definitions. The module does no I/O and checks no permissions.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.protocol import bodies, grants, operations, record_calls, views
from holdfast.protocol.problems import Problem, problem_from_refusal
from holdfast.protocol.requests import CloseSessionBody, RenewBody, Request, request_fields
from holdfast.protocol.routes import PATHS
from holdfast.protocol.views import ImportedView, VerificationChangedView
from holdfast.table import outcomes
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Mapping

    from holdfast.table.limits.definitions import Limits
    from holdfast.table.operations import Operation


@dataclass(frozen=True, slots=True)
class WriteCallDefinition:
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
    success: type[outcomes.TableOutcome]
    answer: Callable[[Any], msgspec.Struct]
    status: int = 200


def _adapt_body_only_builder(
    operation: Callable[[Any], Operation],
) -> Callable[[Any, Callable[[], str], Limits], Operation]:
    """Adapt an operation builder that takes only the request body to the signature of `WriteCallDefinition.operation`."""
    return lambda body, _new_session, _limits: operation(body)


CALLS_BY_TYPE: Final[Mapping[type[Request], WriteCallDefinition]] = {
    call.body: call
    for call in (
        WriteCallDefinition(
            bodies.OpenSessionBody,
            operations.parse_open_session_request,
            outcomes.SessionOpened,
            lambda outcome: views.SessionOpenedView(
                outcome.session,
                outcome.ttl_ms,
                outcome.remaining_ms,
                outcome.cluster_id,
                outcome.format_level,
            ),
            status=201,
        ),
        WriteCallDefinition(
            RenewBody,
            _adapt_body_only_builder(operations.parse_renew_session_request),
            outcomes.Renewed,
            lambda outcome: views.RenewedView(
                outcome.remaining_ms, list(outcome.forced), outcome.cluster_id, outcome.format_level
            ),
        ),
        WriteCallDefinition(
            CloseSessionBody,
            _adapt_body_only_builder(operations.parse_close_session_request),
            outcomes.Closed,
            lambda outcome: views.SessionClosedView(list(outcome.released)),
        ),
        WriteCallDefinition(
            bodies.AcquireBody,
            operations.parse_acquire_request,
            outcomes.Granted,
            grants.grant_view,
        ),
        WriteCallDefinition(
            bodies.ReleaseBody,
            _adapt_body_only_builder(operations.parse_release_request),
            outcomes.Released,
            lambda _: views.ReleasedView(released=True),
        ),
        WriteCallDefinition(
            bodies.CompleteBody,
            _adapt_body_only_builder(operations.parse_complete_request),
            outcomes.Completed,
            lambda outcome: views.CompletedView(True, outcome.remaining_ms),
        ),
        WriteCallDefinition(
            bodies.CheckpointBody,
            _adapt_body_only_builder(operations.parse_checkpoint_request),
            outcomes.Checkpointed,
            lambda _: views.CheckpointWritten(written=True),
        ),
        WriteCallDefinition(
            bodies.MarkBody,
            _adapt_body_only_builder(operations.parse_mark_request),
            outcomes.Marked,
            lambda _: views.MarkedView(marked=True),
        ),
        WriteCallDefinition(
            bodies.CancelBody,
            _adapt_body_only_builder(operations.parse_cancel_request),
            outcomes.Cancelled,
            lambda outcome: views.CancelledView(outcome.released),
        ),
        WriteCallDefinition(
            bodies.ForceReleaseBody,
            _adapt_body_only_builder(operations.parse_force_release_request),
            outcomes.ForceReleased,
            views.build_force_released_view,
        ),
        WriteCallDefinition(
            bodies.ResolveClosedKeyBody,
            _adapt_body_only_builder(operations.parse_resolve_request),
            outcomes.Resolved,
            lambda outcome: views.ResolvedView(outcome.resolved),
        ),
        WriteCallDefinition(
            bodies.SetVerificationBody,
            _adapt_body_only_builder(record_calls.parse_verification_request),
            outcomes.VerificationChanged,
            lambda _: VerificationChangedView(changed=True),
        ),
        WriteCallDefinition(
            bodies.ImportRecordsBody,
            _adapt_body_only_builder(record_calls.parse_import_request),
            outcomes.Imported,
            lambda outcome: ImportedView(list(outcome.outcomes), outcome.floor),
        ),
        WriteCallDefinition(
            bodies.ChangeMoveBody,
            _adapt_body_only_builder(record_calls.parse_move_request),
            outcomes.MoveInForce,
            lambda outcome: views.MoveView(outcome.move),
        ),
    )
}
"""The calls that change the lock table, by request type."""

CALLS: Final[Mapping[str, WriteCallDefinition]] = {
    PATHS[body]: call for body, call in CALLS_BY_TYPE.items()
}
"""The calls that change the lock table, by URL path, for the HTTP server."""


def check_field_types(request: Request) -> Request:
    """Return a type-checked copy of a request, or raise a `Problem` that names the invalid field.

    Struct constructors check no types, and a request to a store passes through no decoder.
    """
    try:
        return msgspec.convert(request_fields(request), type(request))
    except msgspec.ValidationError as error:
        bodies.raise_validation_problem(str(error))


def problem_for_outcome(
    outcome: outcomes.TableOutcome, session_ref: Callable[[str], str]
) -> Problem:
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
