"""The wait, in the client, for the release of a lost lock that is in the way of a call (`sessions/claims.py`).

While the earlier lock is live, the call waits at the store instead. There it has a place in the queue, and deadlocks are detected.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.errors import KeyHeld
from holdfast.protocol.key_validation import describe_keys
from holdfast.runtime.logs import log

if TYPE_CHECKING:
    from holdfast.locks.acquiring.acquire_steps import AcquireCall, AcquireSteps
    from holdfast.locks.sessions.claims import Claim

UNRELEASED_MESSAGE: Final = (
    "{keys} cannot be acquired here until the worker that has lost it calls {release}: {worker}. Release in a `finally`, also "
    "after a loss, and give that worker's calls a timeout. Other clients are not affected"
)


async def wait_for_lost_locks(
    steps: AcquireSteps, call: AcquireCall, claim: Claim, started_at: float
) -> None:
    """Return once no claim is known to be in the way of `claim`. Raise `KeyHeld` if the wait of `call` ends first."""
    obstacle = None
    if claim.surplus is not None:
        (given_back, obstacle), claim.surplus = claim.surplus, None
        await given_back.session.wait_for_cleanup(given_back)
    if obstacle is None or not claim.table.has(obstacle):
        obstacle = claim.table.find_lost_obstacle(claim)
    while obstacle is not None:
        await _wait_for_end(steps, call, claim, obstacle, started_at)
        obstacle = claim.table.find_lost_obstacle(claim)


async def _wait_for_end(
    steps: AcquireSteps, call: AcquireCall, claim: Claim, obstacle: Claim, started_at: float
) -> None:
    """Wait until `obstacle` has ended, and name it in the log about once per TTL."""
    clock, ttl = steps.requester.clock, steps.settings.ttl
    wait = 0.0 if _would_wait_for_itself(call, claim, obstacle) else call.options.wait_seconds
    message = UNRELEASED_MESSAGE.format(
        keys=describe_keys(obstacle.keys),
        release=claim.table.release_name,
        worker=obstacle.describe_acquire(),
    )
    ended: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    try:
        obstacle.waiters[ended] = steps.sessions.waiters[ended] = None
        while True:
            steps.check_open()
            if ended.done() or not claim.table.has(obstacle):
                return
            now = clock.now()
            if obstacle.is_due_for_log(now, ttl):
                log.error("%s", message)
            if now >= started_at + wait:
                code = wire.Code.WAIT_TIMEOUT if wait > 0 else wire.Code.HELD
                raise KeyHeld(message, keys=call.keys, code=code)
            with contextlib.suppress(TimeoutError):
                async with clock.timeout(min(started_at + wait - now, ttl)):
                    await asyncio.wait([ended])
    finally:
        obstacle.waiters.pop(ended, None)
        steps.sessions.waiters.pop(ended, None)


def _would_wait_for_itself(call: AcquireCall, claim: Claim, obstacle: Claim) -> bool:
    """Return whether the wait could not end, by the rule that `sessions/self_waits.py` has for live locks."""
    if obstacle.loop_thread is call.holder:
        return True
    return call.options.wait_seconds == math.inf and claim.acquirers == obstacle.acquirers
