"""Runs the steps of `locked`, `once` and Celery task calls in the blocking client, and releases their locks afterwards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from holdfast.api.blocking.lock import prepare_caller
from holdfast.locks.acquiring.flows import (
    Acquire,
    Complete,
    Finished,
    Mark,
    Release,
    refuse_unstarted_work,
    resume,
    resume_after_error,
)
from holdfast.locks.grant import hold_of, running_grant
from holdfast.runtime.context import call_with_value

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.api.blocking.driver import BlockingDriver
    from holdfast.api.blocking.lock import LockClientProtocol
    from holdfast.locks.acquiring.flows import Call, Flow, Step
    from holdfast.locks.grant import Grant
    from holdfast.locks.options import LockOptions
    from holdfast.locks.sessions.hold import ClientHold


class LockScope:
    """Runs a function that may acquire a lock, and guarantees that the lock is released when the function ends.

    Its `try` covers the whole call, so it needs no `GuardedBlock` against the exception of a signal handler.
    """

    __slots__ = ("_driver", "_hold", "grant")

    _driver: BlockingDriver
    grant: Grant
    """The grant of the last `acquire`."""

    def __init__(self) -> None:
        self._hold: ClientHold | None = None

    def run[R](self, work: Callable[..., R], *args: Any) -> R:
        """Call `work`, and release the lock that `work` acquired. Raise `LockLost` if `work` returned but the lock was lost."""
        try:
            result = work(*args)
            self.leave(None)
        except BaseException as error:
            try:
                self.leave(error)
            except BaseException:  # an interrupt while the work's own error is being handled
                self.leave(error)
                raise
            raise
        return result

    def acquire(
        self, client: LockClientProtocol, keys: tuple[str, ...], options: LockOptions
    ) -> ClientHold:
        """Acquire a lock during `run`, after releasing any lock that this scope already holds."""
        self.leave(None)
        self._driver, holder = prepare_caller(client)
        self._hold = hold = self._driver.acquire(keys, options, holder, self)
        self.grant = hold.find_grant(self)
        return hold

    def begin_work(self) -> None:
        """Check that the lock is still held before the user's code starts, and raise `LockLost` if it is not."""
        hold_of(self.grant).begin_work(self)

    def complete(self, result: str, retain_ms: int) -> None:
        """Store `result` for `retain_ms` milliseconds, and release the lock."""
        self._driver.complete(hold_of(self.grant), result, retain_ms, None)

    def mark(self, step: Mark) -> None:
        """Record the progress of the running `once` attempt in the store."""
        self._driver.mark(hold_of(self.grant), step.mark, step.check_after_ms, step.note)

    def leave(self, error: BaseException | None) -> None:
        """Release this scope's lock, if it still holds one. `error` is the exception that ended the work, if any."""
        if (hold := self._hold) is not None:
            try:
                self._driver.exit_block(hold, self, error)
            except BaseException:
                self._driver.finish_release(hold, self, error)
                raise
            finally:
                self._hold = None


def run_flow(flow: Flow, client: LockClientProtocol) -> Any:
    """Execute on the calling thread each step that the generator `flow` yields, and return the generator's result."""
    scope = LockScope()
    return scope.run(_run_steps, flow, client, scope)


def _run_steps(flow: Flow, client: LockClientProtocol, scope: LockScope) -> Any:
    step = resume(flow, None)
    while not isinstance(step, Finished):
        try:
            result = _run_step(step, client, scope)
        except BaseException as error:  # noqa: BLE001 - the flow handles or raises it
            step = resume_after_error(flow, error)
        else:
            step = resume(flow, result)
    return step.result


def _run_step(step: Step, client: LockClientProtocol, scope: LockScope) -> object:
    if isinstance(step, Acquire):
        return scope.acquire(client, step.keys, step.options)
    if isinstance(step, Complete):
        scope.complete(step.result, step.retain_ms)
        return None
    if isinstance(step, Mark):
        scope.mark(step)
        return None
    if isinstance(step, Release):
        thread = client._ensure_loop_thread()  # noqa: SLF001 - the client's interface for its locks
        return thread.run_coroutine(thread.core.sessions.release_kept_hold(step.hold, step.user))
    return call_with_value(running_grant, scope.grant, _call, step, scope)


def _call(step: Call, scope: LockScope) -> object:
    scope.begin_work()
    result = step.function(*step.args, **step.kwargs)
    remedy = "make it an `async def`, and use a client from holdfast.connect"
    refuse_unstarted_work(step.function, result, remedy)
    return result
