"""Leader election for asyncio programs: run a coroutine only in the process that holds a lock.

The work starts after the grant, and is cancelled when the lock ends in any way, or the program does. A cancelled task may still
finish a write, so the work must pass its fence to the systems that it writes to. A process that loses the lock campaigns
again; after failed work or a resignation it first pauses so that another process can lead.

The campaign runs in a task of its own, which holds the lock and runs the work, so that the work can re-enter the lock. A shutdown
is a cancellation of the task that awaits `lead`.

The leadership can end in any task or thread:

* `resign` and a shutdown free the key after the work has ended, so only these let it clean up before a successor can begin. After
  `resign`, the process stands again in 1 s.
* `release_lock(leadership.grant)` frees the key at once, and the process stands again in 1 s.
* After a loss, the key is free at once or when the lease ends, and the process stands again at once.
* After an exception of the work, the process stands again in 5 s. That includes work that ends its own leadership while it raises
  or handles an exception, as in a `finally`.

`resign`, a release and a shutdown cancel the work only once between them. A loss or a second shutdown interrupts the clean-up. Work
that ignores its cancellation keeps the key, and `resign` waits for it. The work has the context variables of the caller of `lead`.
"""

from __future__ import annotations

import asyncio
import sys
from concurrent.futures import Future
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, Any, Final, cast

from holdfast.errors import (
    AlreadyDone,
    BadRequest,
    HoldfastError,
    InDoubt,
    LockLost,
    NotAllowed,
    Sealed,
)
from holdfast.locks.acquiring.flows import refuse_unstarted_work
from holdfast.locks.grant import hold_of
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.durations import Duration, to_seconds
from holdfast.runtime.logs import log
from holdfast.runtime.mistakes import NotACondition, detect_unawaited_calls
from holdfast.runtime.warning_summary import WarningSummary

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine

    from holdfast.api.asynchronous import AsyncClient
    from holdfast.locks.async_grant import AsyncGrant
    from holdfast.locks.sessions.hold import ClientHold

    Work = Callable[[AsyncGrant], Awaitable[object]]

__all__ = ["Leadership", "lead", "stop"]


CAMPAIGN_RETRY_SECONDS: Final = 1.0
"""Delay before campaigning again when the cluster is unreachable; the client has already retried for about 15 s."""
AFTER_FAILURE_SECONDS: Final = 5.0
"""Delay before campaigning again after the work failed, which lets another process lead and limits log noise."""
AFTER_RESIGNATION_SECONDS: Final = 1.0
"""Delay before campaigning again after a resignation, release or completion. Work that ends its term could otherwise spin."""
IN_DOUBT_SECONDS: Final = 5.0
"""Interval between checks of whether an operator has resolved a key that is in doubt."""
STOP_SECONDS: Final = 10.0
"""Time that shutdown waits for cancelled work; after that the lock stays held until the work or the process ends."""

_enclosing_terms: Final[ContextVar[tuple[Future[None], ...]]] = ContextVar(
    "holdfast terms", default=()
)
"""The `end` of each term whose work is running this code, or has started its task."""


class _Campaign(asyncio.Future[None]):
    """The task of a campaign, as the caller of `lead` awaits it. The caller's cancellation arrives in `cancel` at once."""

    def __init__(self) -> None:
        super().__init__()
        self.is_stopping: bool = False
        self.term: _Term | None = None
        self._final_context = Context()

    async def run(self, campaigning: Coroutine[Any, Any, None]) -> None:
        """Await `campaigning` in a new task. It shares the caller's name and context variables, as in a direct call."""
        caller = asyncio.current_task()
        self._task = asyncio.create_task(campaigning, name=caller.get_name() if caller else None)
        self._task.add_done_callback(lambda _: self.set_result(None))
        await self
        for variable, value in self._final_context.items():
            variable.set(value)
        self._task.result()
        if self.is_stopping:
            raise asyncio.CancelledError

    def keep_context(self) -> None:
        """Note the context variables of the running task for the caller."""
        self._final_context = copy_context()

    def cancel(self, msg: Any | None = None) -> bool:
        """Begin the shutdown. Only a repeated call interrupts work that is cleaning up after a resignation or release."""
        if self.done():
            return False
        is_first = not self.is_stopping
        self.is_stopping = True
        if is_first and self.term is not None:
            self.term.cancel_work(msg)
        else:
            self._task.cancel(msg)
        return True


class _Term:
    """One time as the leader, from the grant to the release. The work runs in the task of the campaign, which creates the term.

    time 0  `resign` is called, the lock ends, or a shutdown begins; the work is cancelled, once
    time 1  the work has cleaned up, and `run` returns
    time 2  the campaign releases the lock if it is still held, and sets `end`

    Only a loss cancels the work a second time, through the lock's block.
    """

    def __init__(self, grant: AsyncGrant, end: Future[None]) -> None:
        self.grant: Final = grant
        self.is_ending: bool = False
        """Whether the leader has resigned, or its grant was released or completed."""
        self.has_failed: bool = False
        self.is_task_cancelled: bool = False
        """Whether the program has cancelled the work's own task, which ends the campaign as a shutdown does."""
        self._end = end
        self._loop = asyncio.get_running_loop()
        self._task = cast("asyncio.Task[None]", asyncio.current_task())
        self._is_cancellable = True
        """Whether `run` has not ended, and the term has not yet cancelled the work."""
        self._is_ended_by_work = False
        self._error_at_ending: BaseException | None = None
        """The exception that was being raised or handled by the code that has ended the term."""
        self._outer_error = sys.exception()
        """The exception in whose handler the program runs its event loop, if any."""

    async def run(self, work: Work) -> None:
        """Run the work, and then stay the leader unless it has failed, until the term is ended. Raises no error of the work."""
        self._follow_end_of_lock()
        outer = _enclosing_terms.set((*_enclosing_terms.get(), self._end))
        try:
            await self._run_work(work)
            if not (self.has_failed or self.is_task_cancelled or self._was_interrupted()):
                # The work is finished, so a shutdown from here on ends the hold cleanly.
                with suppress(asyncio.CancelledError):
                    await self._loop.create_future()
                self.is_task_cancelled = not self._was_interrupted()
            elif hold_of(self.grant).state != "released":
                self.grant.mark_failed()  # so that the successor gets the checkpoint
        finally:
            self._is_cancellable = False
            _enclosing_terms.reset(outer)
            while self._task.cancelling():  # or `asyncio.timeout` would misjudge in the next term
                self._task.uncancel()

    async def resign(self) -> bool:
        """End the term, and wait for its release unless that would wait for the caller. Return False if it was ending already."""
        is_first = self._is_cancellable and not self.is_ending and hold_of(self.grant).is_active
        if is_first:
            self._begin_ending()
        is_about_to_be_cancelled = is_first and asyncio.current_task() is self._task
        if is_about_to_be_cancelled or self._end not in _enclosing_terms.get():
            await asyncio.wrap_future(self._end)
        return is_first

    def cancel_work(self, message: object = None) -> None:
        """Cancel the work, unless the term has done so already."""
        if self._is_cancellable:
            self._is_cancellable = False
            self._task.cancel(message)

    async def _run_work(self, work: Work) -> None:
        try:
            result = await work(self.grant)
            refuse_unstarted_work(work, result, "write `await` before the call that it returns")
        except asyncio.CancelledError as cancellation:
            if self._was_interrupted():
                if self._is_ended_by_work and (error := self._find_replaced_error(cancellation)):
                    self._report_failure(error)
            elif self._task.cancelling():
                self.is_task_cancelled = True
            else:  # the work has awaited a task that was cancelled
                self._report_failure(cancellation)
        except Exception as error:  # noqa: BLE001 - it is logged
            self._report_failure(error)

    def _find_replaced_error(self, cancellation: asyncio.CancelledError) -> Exception | None:
        """Return the exception that the work was raising or handling when it ended its term, as in a `finally` that releases.

        A release drops the context of its cancellation. Under `shield`, only that context has the exception.
        """
        for error in (self._error_at_ending, cancellation.__context__):
            if isinstance(error, Exception) and error is not self._outer_error:
                return error
        return None

    def _was_interrupted(self) -> bool:
        return not self._is_cancellable or self.grant.is_lost

    def _report_failure(self, error: BaseException) -> None:
        self.has_failed = True
        log.error("the leader's work failed; giving up leadership", exc_info=error)

    def _follow_end_of_lock(self) -> None:
        def on_end(ended: ClientHold) -> None:
            is_lost = ended.state == "lost"  # the lock's block then cancels the work
            if self._is_cancellable and not self.is_ending and not is_lost:
                self._begin_ending()

        hold_of(self.grant).on_end = on_end

    def _begin_ending(self) -> None:
        """Have the work cancelled. Thread-safe."""
        self.is_ending = True
        self._is_ended_by_work = self._end in _enclosing_terms.get()
        self._error_at_ending = sys.exception()
        if not self._loop.is_closed():
            # Not at once: if the work is the caller and then returns, the cancellation would hit the release.
            self._loop.call_soon_threadsafe(self.cancel_work)


@detect_unawaited_calls
class Leadership(NotACondition):
    """The leadership status of this process.

    The status can change at any time; use the grant's fence to protect writes.
    """

    _truth_remedy = "test its `is_leading`"

    def __init__(self) -> None:
        self._term: _Term | None = None

    @property
    def grant(self) -> AsyncGrant | None:
        """The grant of the leader lock, or None if this process is not the leader."""
        term = self._term
        return None if term is None else term.grant

    @property
    def is_leading(self) -> bool:
        """Whether this process certainly leads at this moment."""
        term = self._term
        return term is not None and not term.is_ending and term.grant.remaining() > 0.0

    async def resign(self) -> bool:
        """Cancel the work, release the lock once the work has ended, and campaign again. Any task or thread may call this.

        The call returns after the release. Work that calls it is cancelled at that call. A task that the work has started does not
        wait, because the work may be waiting for it. Unfinished work leaves a failed hold, which keeps its checkpoint.

        Returns:
            True if this call has ended the leadership. False if this process does not lead, or its leadership was already ending,
            as in a shutdown.
        """
        term = self._term
        return term is not None and await term.resign()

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
    the lock is released as failed. If the grant is lost, released or completed, the work is cancelled and the campaign goes on.
    It ends if the key is done or declined, and is suspended while the key is in doubt. The lock and the work share a task of
    their own, so the work can re-enter `key`, but no lock of the task that awaits this call.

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
    campaign = _Campaign()
    await campaign.run(_stand_for_leader(campaign, client, key, work, leadership, pause=pause))


async def _stand_for_leader(
    campaign: _Campaign,
    client: AsyncClient,
    key: str,
    work: Work,
    leadership: Leadership,
    *,
    pause: Callable[[float], Awaitable[object]],
) -> None:
    """Win and serve one term after the other, until a shutdown or until the key is closed."""
    is_doubt_reported, seal_warnings = False, WarningSummary(boot_seconds)
    while True:
        seconds = 0.0
        end: Future[None] = Future()
        end.set_running_or_notify_cancel()  # so that a cancelled `resign` cannot cancel it
        try:
            async with client.lock(key, wait=None) as grant:
                is_doubt_reported = False
                term = campaign.term = leadership._term = _Term(grant, end)  # noqa: SLF001 - read-only for users
                try:
                    await term.run(work)
                finally:
                    campaign.term = leadership._term = None  # noqa: SLF001 - as above
            if term.is_task_cancelled:
                raise asyncio.CancelledError
            seconds = AFTER_FAILURE_SECONDS if term.has_failed else AFTER_RESIGNATION_SECONDS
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
        except Sealed as error:
            seal_warnings.warn("could not campaign for leadership: %s", error)
            seconds = CAMPAIGN_RETRY_SECONDS
        except BadRequest, NotAllowed:
            raise
        except HoldfastError as error:
            log.warning("could not campaign for leadership: %s", error)
            seconds = CAMPAIGN_RETRY_SECONDS
        finally:
            end.set_result(None)
            campaign.keep_context()
        if campaign.is_stopping:
            raise asyncio.CancelledError
        if seconds:
            await pause(seconds)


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
