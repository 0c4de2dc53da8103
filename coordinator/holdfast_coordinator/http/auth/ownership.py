"""Scoping of session ids to the identity that opened the session.

The lock table has no notion of identities. Its session id is a hash of the identity's name and the client's session id,
so another identity that presents the same id addresses a different, nonexistent session. Every node computes the same
hash, so forwarding, retries and failover need no replicated state. The credential is not hashed, so rotating it keeps
the sessions.

Without `access` in the configuration both ids are equal. Enabling access control therefore orphans existing sessions
until their leases expire. Responses always contain the client's id.
"""

from __future__ import annotations

import base64
import hashlib
from typing import TYPE_CHECKING, Any, Final, cast

from msgspec.structs import replace

from holdfast.table import operations
from holdfast.table.outcomes import Granted, SessionOpened
from holdfast_coordinator.access import Right

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.access import Identity

_SESSION_OPERATION_TYPES: Final = (
    operations.Acquire,
    operations.Cancel,
    operations.Checkpoint,
    operations.CloseSession,
    operations.Complete,
    operations.MarkAttempt,
    operations.OpenSession,
    operations.Release,
    operations.RenewSession,
)
_HASH_PERSONALIZATION: Final = b"holdfast session"


def derive_scoped_session_id(identity: Identity, session: str) -> str:
    """Derive the lock table's session id by hashing the identity's name with the client's session id."""
    if identity.name is None:
        return session
    # Identity names contain no NUL, so the concatenation is unambiguous.
    digest = hashlib.blake2b(
        f"{identity.name}\0{session}".encode(), digest_size=32, person=_HASH_PERSONALIZATION
    ).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def scope_session_id[O: Operation](identity: Identity, operation: O) -> O:
    """Return the operation with the client's session id replaced by the identity-scoped id.

    A `ReopenSession`, by which a client reports that it has used another cluster, is limited to the keys that the identity may
    acquire.
    """
    if identity.name is None or not isinstance(operation, _SESSION_OPERATION_TYPES):
        return operation
    session = derive_scoped_session_id(identity, operation.session)
    if isinstance(operation, operations.ReopenSession):
        prefixes = identity.permitted_prefixes(Right.ACQUIRE, "")
        return cast("O", replace(operation, session=session, prefixes=prefixes))
    return cast("O", replace(cast("Any", operation), session=session))


def unscope_session_id(
    identity: Identity, operation: Operation, outcome: TableOutcome
) -> TableOutcome:
    """Return the outcome with the session id that the client sent in `operation`, hiding the internal id."""
    if (
        identity.name is None
        or not isinstance(outcome, Granted | SessionOpened)
        or not isinstance(operation, _SESSION_OPERATION_TYPES)
    ):
        return outcome
    return replace(outcome, session=operation.session)
