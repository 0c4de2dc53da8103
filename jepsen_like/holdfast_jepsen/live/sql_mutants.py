"""Deliberate bugs for the clients of a SQL store. A live run of `lock-types` with one of them must be judged invalid.

Each function plants its bug for the rest of the process. It imports the store itself, because SQLAlchemy is optional.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final
from unittest import mock

if TYPE_CHECKING:
    from holdfast.stores.base import StoreAcquireRequest


def grant_extra_permit() -> None:
    """Make a semaphore admit one holder more than its limit."""
    from holdfast.stores.sql.rows.groups import Group

    admits = Group.admits

    def admit_one_more(group: Group, request: StoreAcquireRequest) -> bool:
        return admits(group, request) or group.size == request.limit == group.details.limit

    mock.patch.object(Group, "admits", admit_one_more).start()


def keep_group_deadline() -> None:
    """Leave a group's deadline as its first member has set it, so that a writer of 0.5.0 enters beside the members."""
    mock.patch("holdfast.stores.sql.rows.groups.raise_deadlines").start()


BY_NAME: Final = {"extra-permit": grant_extra_permit, "unrenewed-group": keep_group_deadline}
