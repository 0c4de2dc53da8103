"""The audit log: one line for each request that changes the cluster or another client's lock.

A line has the authenticated identity, the route, the stated operator and reason, and the outcome, including denials.
Lock keys are omitted because they may be personal data; the logged tokens lead to them in the lock history. The
authentication middleware writes the line for every route marked as audited, so a handler cannot forget to; handlers
only add fields.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Final

import structlog

from holdfast import wire
from holdfast.protocol.problems import Problem, bad_request

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.access import Identity

ANONYMOUS_IDENTITY_LABEL: Final = "(no identity is asked for)"
_log = structlog.get_logger("holdfast.audit")


@contextlib.contextmanager
def log_audit_line_on_exit(identity: Identity, call: str) -> Iterator[dict[str, Any]]:
    """Write an audit log line when the block exits, including any fields added to the yielded dict.

    The logged outcome is `done`, the code of a raised `Problem`, or `unknown_outcome` after any other exception or a
    cancellation.
    """
    fields: dict[str, Any] = {}
    outcome = wire.Code.UNKNOWN_OUTCOME.value
    try:
        yield fields
        outcome = "done"
    except Problem as problem:
        outcome = problem.code.value
        raise
    finally:
        name = identity.name or ANONYMOUS_IDENTITY_LABEL
        _log.warning("audit", identity=name, call=call, outcome=outcome, **fields)


def qualify_operator_name(identity: Identity, stated_name: str) -> str:
    """Prefix a client-supplied operator name with the authenticated identity, for the lock history.

    Identity names contain no colon, so the prefix cannot be forged.

    Raises:
        Problem: The combined name is too long (400).
    """
    if identity.name is None or stated_name == identity.name:
        return stated_name
    operator = f"{identity.name}: {stated_name}"
    if len(operator.encode()) > wire.OPERATOR_BYTES_MAX:
        detail = f"is longer than {wire.OPERATOR_BYTES_MAX} bytes including your identity's name; shorten it"
        raise bad_request("operator", detail)
    return operator
