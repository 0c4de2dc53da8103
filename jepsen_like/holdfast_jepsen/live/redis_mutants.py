"""Deliberate bugs for the clients of Redis. A live run of a suitable workload with one of them must be judged invalid.

Each function plants its bug in the Lua scripts, for the rest of the process. It imports the store, because redis-py is optional.
"""

from __future__ import annotations

import hashlib
from typing import Final
from unittest import mock

from holdfast_jepsen.live.sql_mutants import strand_revived_holds


def grant_extra_permit() -> None:
    """Make a semaphore admit one holder more than its limit."""
    _change_scripts("count <= tonumber(limit)", "count <= tonumber(limit) + 1")


def skip_group_renewals() -> None:
    """Renew a session without its shared holds, which then end while their holders rely on them."""
    _change_scripts("sharing().renew_share(sid, field, now + ttl)", "")


def strand_revived_shares() -> None:
    """Look only for the exclusive holds that the store has brought back. The fault `rewind` exposes this."""
    _change_scripts("hold.groups and hold.keys[1] or hold[1]", "hold[1]")


def _change_scripts(old: str, new: str) -> None:
    from holdfast.stores.redis import store
    from holdfast.stores.redis.scripts import SCRIPTS

    changed = {name: source.replace(old, new) for name, source in SCRIPTS.items() if old in source}
    assert changed, f"a script of the Redis store must contain {old!r}"
    digests = {
        name: hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        for name, source in changed.items()
    }
    mock.patch.dict(SCRIPTS, changed).start()
    mock.patch.dict(store._SHA, digests).start()


BY_NAME: Final = {
    "extra-permit": grant_extra_permit,
    "unrenewed-group": skip_group_renewals,
    "stranded-holds": strand_revived_holds,
    "stranded-shares": strand_revived_shares,
}
