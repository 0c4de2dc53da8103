"""Sessions belong to the identity that opened them, and the lock table need not know identities.

    session id of the caller --(the name of its identity)--> session id in the lock table

Rule: the id in the lock table is a hash of both. If another identity uses the same id, it gets another session, one that does not
exist, on every node and after any failover, and learns nothing. A request that is forwarded to the leader, or repeated at another
node, has the id of the lock table. Every node computes the same one from the name alone, and nothing is replicated. The hash uses
the name and not the credential, so a new credential keeps the sessions.

Without `access` both ids are the same. So when a cluster begins to require identities, it does not know the older sessions, which
end with their leases. Responses and problems contain the session id of the caller.
"""

from __future__ import annotations

import base64
import hashlib
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from msgspec.structs import replace

from holdfast.table.operations import (
    Acquire,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    OpenSession,
    Release,
    RenewSession,
)
from holdfast.table.outcomes import Granted, SessionOpened

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.access import Identity

_OF_A_SESSION: Final = (
    Acquire,
    Cancel,
    Checkpoint,
    CloseSession,
    Complete,
    OpenSession,
    Release,
    RenewSession,
)
_PERSON: Final = b"holdfast session"

O = TypeVar("O", bound="Operation")  # noqa: E741 - an operation


def session_in_table(identity: Identity, session: str) -> str:
    """The id under which the lock table knows the caller's `session`: 43 characters."""
    if identity.name is None:
        return session
    # No name of an identity holds a NUL, so no two pairs are written alike.
    digest = hashlib.blake2b(
        f"{identity.name}\0{session}".encode(), digest_size=32, person=_PERSON
    ).digest()
    return base64.urlsafe_b64encode(digest).decode().rstrip("=")


def owned(identity: Identity, operation: O) -> O:
    """The operation as the lock table has to see it."""
    if identity.name is None or not isinstance(operation, _OF_A_SESSION):
        return operation
    session = session_in_table(identity, operation.session)
    return cast("O", replace(cast("Any", operation), session=session))


def shown(identity: Identity, operation: Operation, outcome: Outcome) -> Outcome:
    """The outcome as the caller has to see it. `operation`: as it came from the caller."""
    if (
        identity.name is None
        or not isinstance(outcome, Granted | SessionOpened)
        or not isinstance(operation, _OF_A_SESSION)
    ):
        return outcome
    return replace(outcome, session=operation.session)
