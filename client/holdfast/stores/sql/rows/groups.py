"""The groups that hold shared keys: how one is read, joined, renewed and left.

The readers of a key, or the holders of a semaphore's permits, are the *members* of its group. Each has a row in `holdfast_shares`.
The group has a session of its own, which holds the key's row in `holdfast_locks` under the token of its first member. So a client
that sees no members takes the group for an exclusive holder, and waits for its deadline. That happens if the members' rows were
lost, and to a worker of 0.8.0 whose role may not read them.

Invariants:
* Members are added and removed only while the key's row is locked. The group ends with its last member.
* As with an exclusive lock, a member whose lease has run out gives way only after its session was ended (`calls/acquires.py`).
* A group's deadline is never earlier than a member's. Joins and renewals raise it, and nothing lowers it. A join locks the row of
  the member's session first, so that it cannot overlap with a renewal:

      time 0   a join raises the group's deadline to time 10, but has not committed
      time 1   a renewal extends the member's lease to time 11, and does not see the new membership
      time 10  a writer that sees no members takes the key, while the reader still relies on it

* After a loss of data, a group of readers accepts no new one until a live member has *confirmed* it. It may have ended long ago,
  and its fence would then be below that of a writer whom the store has forgotten.
* Sessions of groups are locked after those of members, in the order of their ids. A transaction reads nothing after that, so a
  pipeline sends these statements with the commit, and a paused client cannot block the renewals of other members.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace
from sqlalchemy import BigInteger, bindparam, delete, func, insert, select, update

from holdfast.stores.pauses import PAUSE_MS_MAX
from holdfast.stores.sql.connections.pipeline import first_row, send
from holdfast.stores.sql.dialect import get_dialect
from holdfast.stores.sql.rows import key_rows, shares
from holdfast.stores.sql.rows.details import HoldDetails, decode_hold_details, encode_details
from holdfast.stores.sql.schema import tables
from holdfast.stores.sql.schema.holder_codec import encode_group_id, is_group_id
from holdfast.stores.sql.schema.lookups import unindexed
from holdfast.stores.sql.schema.statements import GRANT_KEYS, LOCK_SESSION
from holdfast.stores.sql.schema.tables import locks, now_ms, sessions
from holdfast.table.outcomes import Previous

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from sqlalchemy import Connection, Row

    from holdfast.stores.base import StoreAcquireRequest
    from holdfast.stores.pauses import Pause
    from holdfast.table.outcomes import Ended


@dataclass(frozen=True, slots=True)
class Lease:
    """The members of a group that belong to one session. `ended` stays None until a transaction has ended an overdue session."""

    session: str
    members: int
    last_token: int
    deadline_ms: int
    left_ms: int
    ended: Ended | None

    @property
    def is_alive(self) -> bool:
        """Whether the session has neither ended nor passed its deadline."""
        return self.ended is None and self.left_ms > 0


@dataclass(frozen=True, slots=True)
class Group:
    """The group that holds `key`. `id` is that of its session, and `confirmed_in` the token of the pause of its confirmation."""

    key: str
    id: str
    details: HoldDetails
    leases: Sequence[Lease]
    confirmed_in: int = -1

    @property
    def size(self) -> int:
        """The number of members."""
        return sum(each.members for each in self.leases)

    @property
    def blocked_ms(self) -> int:
        """The time until the first member's lease runs out, or 0 if one is over."""
        return min(each.left_ms if each.is_alive else 0 for each in self.leases)

    def accepts(self, request: StoreAcquireRequest) -> bool:
        """Return whether `request` may become one more member."""
        limit = self.details.limit
        if request.mode != "shared" or request.limit != limit:
            return False
        return limit is None or self.size < limit

    def may_have_ended(self, pause: Pause | None) -> bool:
        """Return whether this is a group of readers from before `pause` that no member has confirmed since."""
        if pause is None or self.details.limit is not None:
            return False
        if any(each.deadline_ms > pause.ends_ms + PAUSE_MS_MAX for each in self.leases):
            return False  # new readers wait no longer than for a second pause
        return max(self.details.token, self.confirmed_in) < pause.token

    def without(self, lost: Sequence[Lease]) -> Group:
        """Return the group without the members of `lost`. The last of them to end becomes the key's previous hold."""
        if not lost:
            return self
        last = max(lost, key=lambda each: (each.deadline_ms, each.session))
        previous = Previous(last.last_token, last.ended or "expired")
        remaining = list(set(self.leases) - set(lost))
        details = replace(self.details, previous=previous)
        return Group(self.key, self.id, details, remaining, self.confirmed_in)


_IS_THE_GROUP: Final = sessions.c.id == bindparam("a_group")
_LEASE_END: Final = now_ms() + bindparam("a_lease_ms", type_=BigInteger)
_READ_HOLD: Final = select(
    locks.c.token,
    locks.c.hold_details,
    shares.select_of_session(sessions.c.id, locks.c.session),
    shares.select_of_session(sessions.c.ended, locks.c.session),
    shares.select_of_session(sessions.c.settled, locks.c.session),
).where(locks.c.key == bindparam("a_key"))
_MEMBERS_SESSION: Final = unindexed(tables.shares.c.session)
_MEMBERS_BY_SESSION: Final = (
    select(
        _MEMBERS_SESSION.label("session"),
        func.count().label("members"),
        func.max(tables.shares.c.token).label("last_token"),
    )
    .where(shares.IS_IN_GROUP)
    .group_by(_MEMBERS_SESSION)
    .subquery()
)
_READ_LEASES: Final = select(
    _MEMBERS_BY_SESSION,
    shares.select_of_session(sessions.c.deadline_ms, _MEMBERS_BY_SESSION.c.session),
    shares.select_of_session(sessions.c.ended, _MEMBERS_BY_SESSION.c.session),
    now_ms().label("now"),
)
_OPEN_SESSION: Final = insert(sessions).values(
    id=bindparam("a_group"), ttl_ms=0, deadline_ms=_LEASE_END, settled=-1
)
_RAISE_DEADLINE: Final = (
    update(sessions)
    .where(_IS_THE_GROUP, sessions.c.ended.is_(None), sessions.c.deadline_ms < _LEASE_END)
    .values(deadline_ms=_LEASE_END)
)
# A group makes no requests, so its column `settled` is free.
_CONFIRM: Final = update(sessions).where(_IS_THE_GROUP).values(settled=bindparam("a_token"))
_DELETE_SESSION: Final = delete(sessions).where(_IS_THE_GROUP)
_RELEASE_KEY: Final = (
    update(locks)
    .where(locks.c.session == bindparam("a_group"), locks.c.token == bindparam("a_token"))
    .values(ended="released")
)
_WRITE_DETAILS: Final = (
    update(locks).where(locks.c.key == bindparam("a_key")).values(hold_details=bindparam("details"))
)


# -- reading


def is_held_by_group(row: Row[Any]) -> bool:
    """Return whether a row of `holdfast_locks` names a group as its holder."""
    return row.ended is None and is_group_id(row.session)


def read_groups(connection: Connection, rows: Iterable[Row[Any]]) -> dict[str, Group]:
    """Return the groups that hold any of these rows of `holdfast_locks`, by key.

    A group is left out if its members have been lost. It then counts as an exclusive holder.
    """
    held = [each for each in rows if is_held_by_group(each)]
    holds = [send(connection, _READ_HOLD, {"a_key": each.key}) for each in held]
    members = [send(connection, _READ_LEASES, {"a_group": each.session}) for each in held]
    found = {}
    for row, hold_rows, lease_rows in zip(held, holds, members, strict=True):
        hold = first_row(hold_rows)
        if hold is None:
            continue
        details = decode_hold_details(hold)
        is_open = hold.id is not None and hold.ended is None
        leases = [_decode_lease(each, is_group_open=is_open) for each in lease_rows]
        if details is not None and leases:
            found[row.key] = Group(row.key, row.session, details, leases, hold.settled or -1)
    return found


def _decode_lease(row: Row[Any], *, is_group_open: bool) -> Lease:
    ended = row.ended
    if row.deadline_ms is None or not is_group_open:
        ended = ended or "expired"
    deadline_ms = row.deadline_ms or 0
    return Lease(
        row.session, row.members, row.last_token, deadline_ms, deadline_ms - row.now, ended
    )


# -- joining and renewing


def join_groups(
    connection: Connection,
    request: StoreAcquireRequest,
    owner: str | None,
    member: HoldDetails,
    lease_ms: int,
    present: Mapping[str, Group],
    free: Mapping[str, Previous | None],
) -> list[int]:
    """Add a member to the groups that are `present` on its locked keys, and start a group on each `free` key. Return their fences.

    `lease_ms` is the longest that the member's lease can last without another renewal.
    """
    send(connection, LOCK_SESSION, {"a_session": request.session})
    ids = {key: group.id for key, group in present.items()}
    raise_deadlines(connection, ids.values(), lease_ms)
    for number, (key, previous) in enumerate(free.items()):
        ids[key] = encode_group_id(member.token, number)
        details = replace(member, context=None, limit=request.limit, previous=previous)
        _start_group(connection, key, ids[key], details, lease_ms)
    for key, group_id in ids.items():
        shares.insert_member(connection, key, group_id, request.session, owner, member)
    fences = {key: group.details.token for key, group in present.items()}
    return [fences.get(key, member.token) for key in request.keys]


def restart_group(connection: Connection, key: str, details: HoldDetails, lease_ms: int) -> str:
    """Give the locked `key` to a group that the store has lost, and return its id. Its former one may be in use by now."""
    ((number,),) = get_dialect(connection).send_number_draw(connection)
    group_id = encode_group_id(details.token, -number)
    _start_group(connection, key, group_id, details, lease_ms)
    return group_id


def _start_group(
    connection: Connection, key: str, group_id: str, details: HoldDetails, lease_ms: int
) -> None:
    send(connection, _OPEN_SESSION, {"a_group": group_id, "a_lease_ms": lease_ms})
    hold = {
        "some_keys": [key],
        "a_session": group_id,
        "an_owner": "(readers)" if details.limit is None else "(semaphore)",
        "a_token": details.token,
        "details": encode_details(details),
    }
    send(connection, GRANT_KEYS, hold)


def raise_deadlines(connection: Connection, group_ids: Iterable[str], lease_ms: int) -> None:
    """Make groups last for at least `lease_ms` from now, unless they have ended. The member's session must be locked."""
    for group_id in sorted(group_ids):
        send(connection, _RAISE_DEADLINE, {"a_group": group_id, "a_lease_ms": lease_ms})


def confirm_groups(connection: Connection, group_ids: Iterable[str], pause_token: int) -> None:
    """Record that the groups have had a live member since the pause `pause_token`. The member's session must be locked."""
    for group_id in sorted(group_ids):
        send(connection, _CONFIRM, {"a_group": group_id, "a_token": pause_token})


# -- leaving


def remove_lost_members(connection: Connection, rows: Mapping[str, Row[Any]]) -> dict[str, Group]:
    """Remove the members whose session is over from the groups that hold the locked `rows`, and return the groups by key.

    A group that is returned without members has ended, and its key is free.
    """
    found = read_groups(connection, rows.values())
    if not found:
        return found
    leases = [each for group in found.values() for each in group.leases]
    overdue = {each.session for each in leases if each.ended is None and not each.is_alive}
    for session in sorted(overdue):
        key_rows.expire_if_overdue(connection, session)
    if overdue:  # one may have been renewed just now
        found = read_groups(connection, rows.values())
    for group in sorted(found.values(), key=lambda each: each.id):
        lost = [each for each in group.leases if each.ended is not None]
        if lost:
            members = shares.list_members(connection, group.id, {each.session for each in lost})
            remaining = group.without(lost)
            remove_members(connection, group, members, remaining.details.previous)
            found[group.key] = remaining
    return found


def remove_members(
    connection: Connection, group: Group, members: Sequence[Row[Any]], previous: Previous | None
) -> None:
    """Remove `members` from a group whose key is locked, record `previous` as the key's last hold, and wake the next waiter."""
    shares.delete_members(connection, members)
    is_ending = len(members) == group.size
    if is_ending:
        _end_group(connection, group, previous)
    else:
        details = encode_details(replace(group.details, previous=previous))
        send(connection, _WRITE_DETAILS, {"a_key": group.key, "details": details})
    if is_ending or group.details.limit is not None:
        key_rows.notify_waiters(connection, [group.key])


def _end_group(connection: Connection, group: Group, previous: Previous | None) -> None:
    token = group.details.token
    if previous == Previous(token, "released"):
        # No indexed column changes, so PostgreSQL adds no index entry that later calls for this key would have to visit.
        send(connection, _RELEASE_KEY, {"a_group": group.id, "a_token": token})
    else:
        key_rows.free_keys(connection, {group.key: previous})
    send(connection, _DELETE_SESSION, {"a_group": group.id})
