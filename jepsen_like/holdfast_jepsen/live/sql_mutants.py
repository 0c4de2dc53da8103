"""Deliberate bugs for the clients of a SQL store. A live run of a suitable workload with one of them must be judged invalid.

Each function plants its bug for the rest of the process. It imports the store itself, because SQLAlchemy is optional.
"""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any, Final
from unittest import mock

if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import ModuleType

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.sql.rows.groups import Group


def grant_extra_permit() -> None:
    """Make a semaphore admit one holder more than its limit."""
    from holdfast.stores.sql.rows.groups import Group

    accepts = Group.accepts

    def accept_one_more(group: Group, request: StoreAcquireRequest) -> bool:
        return accepts(group, request) or group.size == request.limit == group.details.limit

    mock.patch.object(Group, "accepts", accept_one_more).start()


def keep_group_deadline() -> None:
    """Make a shared lock expire at the first deadline of its first holder, although its holders keep renewing their leases.

    Clients go by the leases of a group's members, and not by its deadline. So the bug also hides the members of an overdue group.
    """
    from holdfast.stores.sql.calls.session_calls import read_session
    from holdfast.stores.sql.rows import groups

    read_groups = groups.read_groups

    def is_overdue(connection: Connection, group: Group) -> bool:
        session = read_session(connection, group.id)
        return session is None or session.deadline_ms <= session.now

    def hide_overdue_groups(connection: Connection, rows: Iterable[Row[Any]]) -> dict[str, Group]:
        found = read_groups(connection, rows)
        return {key: group for key, group in found.items() if not is_overdue(connection, group)}

    mock.patch.object(groups, "raise_deadlines").start()
    mock.patch.object(groups, "read_groups", hide_overdue_groups).start()


def overlook_holder() -> None:
    """Make the fast paths of the SQL stores grant a key that has a holder, but no waiter."""
    from holdfast.stores.sql.mysql import fast_path as mysql_fast_path
    from holdfast.stores.sql.postgresql import fast_path as postgres_fast_path
    from holdfast.stores.sql.postgresql import fast_statements
    from holdfast.stores.sql.sqlite import fast_path as sqlite_fast_path

    grant = _rebuild(fast_statements, {"_IS_CLEANLY_FREE,": ""})["GRANT"]
    mock.patch.object(postgres_fast_path, "GRANT", grant).start()
    changes = {"_IS_KEY_FREE,": "", "locks.c.ended.label": "sa.literal('released').label"}
    decision = _rebuild(sqlite_fast_path, changes)["_DECIDE"]
    mock.patch.object(sqlite_fast_path, "_DECIDE", decision).start()
    changes = {"locks.c.ended.isnot(None),": "", "locks.c.ended,": "inline('released'),"}
    decision = _rebuild(mysql_fast_path, changes)["_DECIDE"]
    mock.patch.object(mysql_fast_path, "_DECIDE", decision).start()


def strand_revived_holds() -> None:
    """Never look for the holds and waits that a store has brought back, on Redis too. The fault `rewind` exposes this."""
    mock.patch("holdfast.locks.sessions.revivals.RevivalSearch.look_if_needed").start()


def _rebuild(module: ModuleType, changes: dict[str, str]) -> dict[str, Any]:
    """Return the globals of a copy of `module`, with `changes` made to its source."""
    source = inspect.getsource(module)
    for old, new in changes.items():
        assert source.count(old) == 1, f"{module.__name__} must contain {old!r} once"
        source = source.replace(old, new)
    names: dict[str, Any] = {"__name__": module.__name__}
    exec(source, names)  # noqa: S102 - the product's source
    return names


BY_NAME: Final = {
    "extra-permit": grant_extra_permit,
    "unrenewed-group": keep_group_deadline,
    "overlooked-holder": overlook_holder,
    "stranded-holds": strand_revived_holds,
}
