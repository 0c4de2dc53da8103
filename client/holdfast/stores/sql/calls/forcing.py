"""The SQL transaction of a forced release. It follows the lock table's `rules/operator_rules.py`.

Invariants:
* The floor is drawn while all keys of the ended holds are locked, so it is below the token of every later holder.
* The holders' sessions stay open. Each finds its hold missing at its next renewal, and the reason in `rows/forces.py`.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, NamedTuple

from sqlalchemy import select

from holdfast.stores.base import not_held_refusal
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import attempts, forces, groups, key_rows, once_rows, shares
from holdfast.stores.sql.schema.tables import locks
from holdfast.table.outcomes import ForceReleased, Previous

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from sqlalchemy import Connection, Row, Select

    from holdfast.table.operations import ForceRelease


class _Hold(NamedTuple):
    """A hold to end. `members` are its rows in `holdfast_shares`, if it is shared."""

    session: str
    token: int
    keys: Sequence[str]
    members: Sequence[Row[Any]] = ()


def force_release(connection: Connection, operation: ForceRelease) -> ForceReleased:
    """End the holds that an operator names, and issue a floor."""
    # The holds may have further keys. They are read before any is locked, because keys must be locked in their order.
    expected_keys = _list_keys(operation, _select_holds(connection, operation))
    locked = _lock_keys(connection, expected_keys)
    holds = [] if operation.key in locked.free else _select_holds(connection, operation)
    if not _list_keys(operation, holds) <= expected_keys:  # a hold was granted in between
        locked = _lock_keys(connection, _list_keys(operation, holds))
        holds = [] if operation.key in locked.free else _select_holds(connection, operation)
    if not holds:
        return _replay_force(connection, operation, locked.find_previous(operation.key))
    (floor,) = get_dialect(connection).draw_tokens(connection, 1)
    for hold in holds:
        force = forces.Force(hold.session, floor, operation.operator, operation.reason)
        forces.record_force(connection, hold.token, hold.keys, force)
    if operation.key in locked.groups:
        _end_shared_holds(connection, holds, locked.groups, floor)
    else:
        _end_exclusive_hold(connection, holds[0], floor)
    other_keys = tuple(sorted(_list_keys(operation, holds) - {operation.key}))
    return ForceReleased(tuple(each.token for each in holds), floor, other_keys)


def _list_keys(operation: ForceRelease, holds: Sequence[_Hold]) -> set[str]:
    return {operation.key, *(key for each in holds for key in each.keys)}


def _lock_keys(connection: Connection, keys: set[str]) -> attempts.LockedKeys:
    return attempts.read_locked_keys(connection, key_rows.lock_many_rows(connection, keys))


def _select_holds(connection: Connection, operation: ForceRelease) -> list[_Hold]:
    """Return the holds that `operation` ends, or none if its token does not hold the key."""
    lasting: Select[Any] = select(locks.c.key, locks.c.token, locks.c.session, locks.c.ended).where(
        locks.c.ended.is_(None)
    )
    row = connection.execute(lasting.where(locks.c.key == operation.key)).first()
    if row is None:
        return []
    group = groups.read_groups(connection, [row]).get(row.key)
    if group is not None:
        return _select_shared_holds(connection, group, operation.token)
    if operation.token not in (None, row.token):
        return []
    keys = lasting.where(locks.c.session == row.session, locks.c.token == row.token)
    return [_Hold(row.session, row.token, connection.scalars(keys).all())]


def _select_shared_holds(
    connection: Connection, group: groups.Group, token: int | None
) -> list[_Hold]:
    members = _select_members(group, shares.list_members(connection, group.id), token)
    rows_by_token = defaultdict(list)
    for session in {each.session for each in members}:
        for row in shares.list_memberships(connection, session):
            rows_by_token[row.token].append(row)
    holds = []
    for member in members:
        rows = rows_by_token[member.token]
        holds.append(_Hold(member.session, member.token, [each.key for each in rows], rows))
    return holds


def _select_members(
    group: groups.Group, members: list[Row[Any]], token: int | None
) -> list[Row[Any]]:
    """Return the permit with `token`, or all readers with that one last. Readers have one fence, so the floor excludes them all."""
    if token is None:
        return members
    named = [each for each in members if each.token == token]
    if not named or group.details.limit is not None:
        return named
    return [each for each in members if each.token != token] + named


def _end_exclusive_hold(connection: Connection, hold: _Hold, floor: int) -> None:
    attempt = attempts.find_attempt(once_rows.send_attempt_query(connection, hold.token), hold.keys)
    key_rows.free_keys(connection, dict.fromkeys(hold.keys, Previous(hold.token, "forced", floor)))
    if attempt is not None:
        attempts.end_attempt(connection, attempt, None, None, ended="forced")
    key_rows.notify_waiters(connection, hold.keys)


def _end_shared_holds(
    connection: Connection, holds: Sequence[_Hold], present: Mapping[str, groups.Group], floor: int
) -> None:
    members_by_key = defaultdict(list)
    for hold in holds:
        for member in hold.members:
            members_by_key[member.key].append(member)
    for group in sorted(present.values(), key=lambda each: each.id):
        members = members_by_key[group.key]
        if members:
            previous = Previous(members[-1].token, "forced", floor)
            groups.remove_members(connection, group, members, previous)


def _replay_force(
    connection: Connection, operation: ForceRelease, previous: Previous | None
) -> ForceReleased:
    """Return the original floor of a retried force. Raise `Refusal` for any other request whose token does not hold the key."""
    token = operation.token
    if token is None:
        raise not_held_refusal(None)
    floor = forces.read_floor(connection, operation.key, token)
    if floor is not None:
        return ForceReleased((token,), floor, is_repeat=True)
    if previous is not None and previous.token == token:
        raise not_held_refusal(previous.ended)
    raise not_held_refusal(None)
