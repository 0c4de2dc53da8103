"""Leader election for asyncio programs: run a coroutine only in the process that holds a lock.

The work starts after the grant, and is cancelled when the lock is lost or the program ends. A cancelled task may still
finish a write, so the work must pass its fence to the systems that it writes to. A process that loses the lock campaigns
again; after failed work it first pauses so that another process can lead.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from holdfast.errors import AlreadyDone, BadRequest, HoldfastError, InDoubt, LockLost, NotAllowed
from holdfast.runtime.background import raise_if_cancelled
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.logs import log
from holdfast.runtime.mistakes import AlwaysTrue

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from holdfast.async_grant import AsyncGrant
    from holdfast.client import AsyncClient

    Work = Callable[[AsyncGrant], Awaitable[object]]

__all__ = ["Leadership", "lead", "stop"]


CAMPAIGN_RETRY_SECONDS: Final = 1.0
"""Delay before campaigning again when the cluster is unreachable; the client has already retried for about 15 s."""
AFTER_FAILURE_SECONDS: Final = 5.0
"""Delay before campaigning again after the work failed, which lets another process lead and limits log noise."""
IN_DOUBT_SECONDS: Final = 5.0
"""Interval between checks of whether an operator has resolved a key that is in doubt."""
STOP_SECONDS: Final = 10.0
"""Time that shutdown waits for cancelled work; after that the lock stays held until the work or the process ends."""


class Leadership(AlwaysTrue):
    """The leadership status of this process.

    The status can change at any time; use the grant's fence to protect writes.
    """

    _truth_remedy = "test its `is_leading`"

    def __init__(self) -> None:
        self._grant: AsyncGrant | None = None

    @property
    def grant(self) -> AsyncGrant | None:
        """The grant of the leader lock, or None if this process is not the leader."""
        return self._grant

    @property
    def is_leading(self) -> bool:
        """Whether this process certainly leads at this moment."""
        return self._grant is not None and self._grant.remaining() > 0.0

    def __repr__(self) -> str:
        return f"<Leadership {'leading' if self.is_leading else 'not leading'}>"


async def lead(
    client: AsyncClient,
    key: str,
    work: Work,
    leadership: Leadership,
    *,
    pause: Callable[[float], Awaitable[object]] = asyncio.sleep,
) -> None:
    """Run for leader on `key` until cancelled, and call `work(grant)` each time this process is elected.

    If the work returns, this process stays the leader, so that no other one repeats the work. If the work raises or is cancelled,
    the lock is released as failed. The campaign ends if the key is done or declined, and is suspended while the key is in doubt.

    Args:
        client: The client that holds the lock.
        key: The key of the lock.
        work: The coroutine function that the leader runs.
        leadership: Updated when this process gains or loses the lock.
        pause: Waits for a number of seconds.

    Raises:
        BadRequest: The key is invalid.
        NotAllowed: The credential lacks the right to lock the key.
    """
    is_doubt_reported = False
    while True:
        seconds = 0.0
        try:
            async with client.lock(key, wait=None) as grant:
                is_doubt_reported = False
                leadership._grant = grant  # noqa: SLF001 - read-only for users
                try:
                    if await _run_work(work, grant):
                        # The work is finished, so a shutdown from here on ends the hold cleanly.
                        with suppress(asyncio.CancelledError):
                            await asyncio.get_running_loop().create_future()
                finally:
                    leadership._grant = None  # noqa: SLF001 - as above
            seconds = AFTER_FAILURE_SECONDS
        except LockLost as error:
            log.info("leadership lost (%s); campaigning again", error.reason)
        except AlreadyDone as error:
            if (name := error.closed.error) is None:
                log.info("this process has stopped campaigning: %s", error)
            else:
                log.error("%r was declined with %s, so no process leads", key, name)  # noqa: TRY400 - no traceback helps
            return
        except InDoubt as error:
            if not is_doubt_reported:
                log.warning("no process leads until the key is resolved: %s", error)
            is_doubt_reported = True
            seconds = IN_DOUBT_SECONDS
        except (BadRequest, NotAllowed):
            raise
        except HoldfastError as error:
            log.warning("could not campaign for leadership: %s", error)
            seconds = CAMPAIGN_RETRY_SECONDS
        raise_if_cancelled()
        if seconds:
            await pause(seconds)


async def _run_work(work: Work, grant: AsyncGrant) -> bool:
    """Run the work, and return whether it succeeded. Its errors never count as errors of the lock."""
    try:
        await work(grant)
    except (Exception, asyncio.CancelledError) as error:
        if isinstance(error, asyncio.CancelledError):
            raise_if_cancelled()  # otherwise the work has awaited a task that was cancelled
        log.exception("the leader's work failed; giving up leadership")
        grant.mark_failed()
        return False
    raise_if_cancelled()
    return True


async def stop(leading: asyncio.Task[None], *, seconds: Duration = STOP_SECONDS) -> None:
    """Cancel a leadership task and wait for its work to clean up.

    Args:
        leading: The task that runs `lead`.
        seconds: The maximum wait. An error is logged if the task is still running afterwards.
    """
    seconds = to_seconds(seconds)
    leading.cancel()
    await asyncio.wait({leading}, timeout=seconds)
    if not leading.done():
        log.error("the leader's work has not ended %g s after it was cancelled", seconds)
