"""The rules for prepared statements on PostgreSQL: their names, when a pooler allows them, and when a client gives them up.

A prepared statement belongs to a server connection, and a pooler may run each transaction on another one. A pooler that *tracks*
statements prepares them again where necessary, under names of its own. So a probe that the server lists under another name is
evidence of tracking. Without that evidence, a pooled connection prepares nothing.

Tracking can be turned off while clients are connected. Their names then reach server connections that all clients share:

    time 0   client A prepares "grant" as its first statement, and client B "release"
    time 1   the pooler stops tracking
    time 2   a new name of A is prepared on a server connection
    time 3   B executes its statement of that name there

Invariants:
* A name is a hash of the statement's text. So at time 3, B runs the statement that it meant, or gets an error.
* After such an error, the client prepares nothing more, on any connection. The error has rolled the transaction back, so it can be
  repeated.
"""

from __future__ import annotations

import hashlib
import secrets
from typing import TYPE_CHECKING, Final, NamedTuple

from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from collections.abc import Callable

_NAME_STATES: Final = ("26000", "42P05")
"""The SQLSTATEs of an unknown and of a duplicate name."""
_POOLER_NAME_ERRORS: Final = (
    "prepared statement did not exist",
    "prepared statement name is already in use",
)
"""The messages with which PgBouncer closes a connection for these two reasons."""
_CHANGED_COLUMNS: Final = ("0A000", "RevalidateCachedQuery")
"""The SQLSTATE and the server's function if a result's type has changed. Behind a pooler, that outlasts a new connection."""

_MAY_LIST: Final = (
    "SELECT 1 WHERE has_table_privilege('pg_catalog.pg_prepared_statements', 'SELECT')"
    " AND has_function_privilege('pg_catalog.pg_prepared_statement()', 'EXECUTE')"
)
_LIST_PROBES: Final = (
    "SELECT name FROM pg_catalog.pg_prepared_statements WHERE statement LIKE '%holdfast probe%'"
)
"""The probe. Its text matches its own pattern, so it lists itself."""


class Command(NamedTuple):
    """A statement without parameters. If it has a name, it is prepared under that name before it runs."""

    text: str
    name: str | None = None


class PreparingSwitch:
    """Whether the connections of one client may still use prepared statements."""

    def __init__(self) -> None:
        self.is_on = True

    def turn_off(self, reason: str) -> None:
        """Stop the use of prepared statements for the rest of the client's life."""
        if self.is_on:
            self.is_on = False
            log.info("this client no longer prepares its statements: %s", reason)


def derive_name(text: str) -> bytes:
    """Return the name under which every client prepares the SQL `text`."""
    return f"holdfast_{hashlib.sha256(text.encode()).hexdigest()[:32]}".encode()


def is_statement_lost(state: str, function: str, message: str) -> bool:
    """Return whether an error with this SQLSTATE, source function and message would not occur without prepared statements."""
    return (
        state in _NAME_STATES
        or (state, function) == _CHANGED_COLUMNS
        or message in _POOLER_NAME_ERRORS
    )


def probe_tracking(run: Callable[[list[Command]], list[str]]) -> bool:
    """Return whether the pooler of a connection tracks prepared statements. If it does not, the probe is removed again.

    All steps are one transaction, so they meet the same server connection.

    Args:
        run: Sends commands in one round trip, and returns the first column of the last one's rows, or nothing if one has failed.
    """
    name = f"holdfast_probe_{secrets.token_hex(8)}"
    may_list = run([Command("BEGIN"), Command(_MAY_LIST)])
    listed = run([Command(_LIST_PROBES, name)]) if may_list else []
    removal = [Command(f"DEALLOCATE {name}")] if name in listed else []
    run([*removal, Command("COMMIT")])
    return bool(listed) and name not in listed
