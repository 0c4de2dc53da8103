"""The limit and the explanation of a wait that a database transaction may make endless.

A transaction keeps the keys under which it has written, so they accumulate, and only a cluster detects a deadlock:

    time 0  transaction 1 writes under a, and leaves that block; transaction 2 does the same under b
    time 1  transaction 1 waits for b, and transaction 2 for a
    time 2  neither commits, so neither key is released

So `wait=None` has a limit for a caller whose transaction keeps a key. During a test, it also has one for a key that a transaction
of the same client keeps, because a fixture ends that transaction only after the test.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import TYPE_CHECKING, Final

import msgspec

from holdfast import wire
from holdfast.errors import Deadlock, NotAcquired
from holdfast.locks.options import list_owners
from holdfast.protocol.key_validation import describe_keys

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.locks.acquiring.acquire_steps import AcquireCall
    from holdfast.locks.sessions.hold import ClientHold
    from holdfast.locks.sessions.holds import HoldRegistry

KEEPING_WAIT_SECONDS: Final = 30.0
"""The limit of `wait=None` in a transaction that keeps another key."""

KEEPER_MESSAGE: Final = (
    "{wanted} was not granted {when}, while the caller's open transaction keeps {kept}. Another transaction may wait for that key: "
    "roll back and retry, and take keys in one order, or in one lock. A finite wait may be longer"
)
OTHER_CLIENT_MESSAGE: Final = (
    "The kept key was taken through another client, and only that one can take it again"
)
KEPT_MESSAGE: Final = (
    "{kept} is kept by an open transaction of this process, which has written under it. Commit or roll back that transaction. If "
    "it is the caller's own on another thread, pass its session as transaction=; transaction=False ends a lock with its block"
)


class EndlessWait(Deadlock):
    """The end of a wait without limit. Even `acquire_lock` raises it, because such a caller need not expect False."""


def must_limit_wait(holds: HoldRegistry, call: AcquireCall) -> bool:
    """Return whether `call` would wait without limit for something that a transaction may never give up. Thread-safe."""
    if call.options.wait is not None:
        return False
    if holds.find_kept_hold_of(call.holder, list_owners(call.options)) is not None:
        return True
    return "PYTEST_CURRENT_TEST" in os.environ and _find_kept_obstacle(holds, call) is not None


def _find_kept_obstacle(holds: HoldRegistry, call: AcquireCall) -> ClientHold | None:
    kept = [each for each in holds.list_kept_holds(call.keys) if each.is_only_kept]
    return kept[0] if kept else None


async def acquire_beside_transactions(
    holds: HoldRegistry,
    call: AcquireCall,
    acquire: Callable[[AcquireCall], Awaitable[ClientHold]],
    *,
    may_limit: bool,
) -> ClientHold:
    """Run `acquire` for `call`, within the limit if one applies. If a transaction is the cause of a refusal, say so."""
    is_limited = may_limit and must_limit_wait(holds, call)
    if is_limited:
        options = replace(call.options, wait=KEEPING_WAIT_SECONDS)
        call = msgspec.structs.replace(call, options=options)
    try:
        return await acquire(call)
    except NotAcquired as refusal:
        if refusal.code not in (wire.Code.HELD, wire.Code.WAIT_TIMEOUT, wire.Code.DEADLOCK):
            raise
        explanation = _explain(holds, call, refusal)
        if is_limited:
            cycle = refusal.cycle if isinstance(refusal, Deadlock) else ()
            raise EndlessWait(explanation or str(refusal), keys=call.keys, cycle=cycle) from refusal
        if explanation is not None:
            refusal.add_note(explanation)
        raise


def _explain(holds: HoldRegistry, call: AcquireCall, refusal: NotAcquired) -> str | None:
    own = holds.find_kept_hold_of(call.holder, list_owners(call.options))
    if own is not None and refusal.code != wire.Code.HELD:
        is_timeout = refusal.code == wire.Code.WAIT_TIMEOUT
        message = KEEPER_MESSAGE if own in holds else f"{KEEPER_MESSAGE}. {OTHER_CLIENT_MESSAGE}"
        return message.format(
            wanted=describe_keys(call.keys),
            when=f"within {call.options.wait_seconds:g} s"
            if is_timeout
            else "because of a deadlock",
            kept=describe_keys(own.response.keys),
        )
    obstacle = _find_kept_obstacle(holds, call)
    if obstacle is None or obstacle.holder is call.holder:  # the refusal has said so itself
        return None
    return KEPT_MESSAGE.format(kept=describe_keys(obstacle.response.keys))
