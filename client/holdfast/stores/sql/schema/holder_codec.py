"""The encoding of a key's holder in the columns `token`, `ended` and `session` of `holdfast_locks`.

| state of the key | `ended` | `session` |
| --- | --- | --- |
| never held; the row was made to be locked | `never` | null |
| held, for as long as the session lives | null | the id of the holder's session, or of a group's (`rows/groups.py`) |
| free | how its last hold ended | that id, or the flags of the last hold, such as `!failed!resolved`, or none |

Invariant: `ended` gets no new values, because workers of the previous release pass it on to their callers. Further details
(completed, failed, resolved, a floor) are flags that replace the `session` of an ended hold. No rule needs the id after the
end, and every grant overwrites it, so the flags cannot be mistaken for those of a later hold.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from sqlalchemy import func, or_

from holdfast.stores.sql.schema.tables import inline, locks
from holdfast.table.outcomes import Previous

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy import ColumnElement

    from holdfast.table.outcomes import Ended

NEVER_HELD: Final = "never"
"""The `ended` value of a placeholder row for a key that has never been held."""
GROUP_PREFIX: Final = "!group-"
"""The start of the id of a group's session. It is no flag, although it may stay in the row of an ended hold."""
_SEPARATOR: Final = "!"
"""The character before each flag. The id of a client's session cannot contain it."""
_FLOOR_PREFIX: Final = "floor="
"""The start of the flag of a forced hold, `!floor=N`. Resources should refuse writes below the token N."""

NO_FLAGS: Final = ""
"""The `session` of an ended hold that has no flag and no longer names its holder."""
FAILED_FLAG: Final = f"{_SEPARATOR}failed"
"""The `session` of a hold that has failed and has no other flag, for statements that end a hold without `encode_last_hold`."""
IS_COMPLETED: Final = locks.c.session.startswith(f"{_SEPARATOR}completed")
"""The condition that the last hold of a key has stored a result. That flag is always the first."""
NAMES_GROUP: Final = func.substr(locks.c.session, inline(1), inline(len(GROUP_PREFIX))) == inline(
    GROUP_PREFIX
)
"""The SQL form of `is_group_id`."""


class StoredHold(NamedTuple):
    """The columns of a free key's row that describe its last hold."""

    token: int
    ended: Ended | Literal["never"]
    session: str | None


def encode_last_hold(hold: Previous | None) -> StoredHold:
    """Return the columns of a free key whose last hold is `hold`, or which has never been held."""
    if hold is None:
        return StoredHold(0, NEVER_HELD, None)
    is_completed = hold.ended == "completed"
    flags = {"completed": is_completed, "failed": hold.failed, "resolved": hold.resolved}
    if hold.floor is not None:
        flags[f"{_FLOOR_PREFIX}{hold.floor}"] = True
    session = "".join(_SEPARATOR + name for name, applies in flags.items() if applies)
    return StoredHold(hold.token, "released" if is_completed else hold.ended, session)


def decode_last_hold(
    token: int | None, ended: Ended | Literal["never"] | None, session: str | None
) -> Previous | None:
    """Decode the last hold from the columns of a free key. A hold that was never ended has expired."""
    if not token or ended == NEVER_HELD:
        return None
    flags = (session or "").split(_SEPARATOR)[1:]
    return Previous(
        int(token),
        "completed" if "completed" in flags else ended or "expired",
        floor=_decode_floor(flags),
        resolved="resolved" in flags,
        failed="failed" in flags,
    )


def _decode_floor(flags: Sequence[str]) -> int | None:
    for each in flags:
        if each.startswith(_FLOOR_PREFIX):
            return int(each.removeprefix(_FLOOR_PREFIX))
    return None


def has_no_flags(session: ColumnElement[Any]) -> ColumnElement[bool]:
    """Build the condition that the column `session` has no flag. Only PostgreSQL has its SQL functions."""
    return or_(
        session.is_(None),
        func.strpos(session, inline(_SEPARATOR)) == inline(0),
        func.starts_with(session, inline(GROUP_PREFIX)),
    )


def encode_group_id(token: int, number: int) -> str:
    """Return the session id of the group that the hold `token` starts. `number` tells apart the groups of a hold's keys."""
    return f"{GROUP_PREFIX}{token}-{number}"


def is_group_id(session: str | None) -> bool:
    """Return whether a value of the column `session` is the id of a group."""
    return session is not None and session.startswith(GROUP_PREFIX)
