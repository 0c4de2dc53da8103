"""The I/O steps that decorators such as `once` and `locked` request, and the asyncio driver that performs the steps.

A decorator's logic is a "flow": a generator that does no I/O. It yields steps, receives each step's result or exception, and
returns the call's result. `run_flow` and its counterpart in `blocking/flows.py` perform the steps, and release the lock however
the flow ends. To extend a decorator, change its flow. Only a new kind of I/O needs a new step in both drivers.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Coroutine, Generator
from types import AsyncGeneratorType, GeneratorType
from typing import TYPE_CHECKING, Any, Final

import msgspec

from holdfast.locks.grant import Grant, hold_of, running_grant
from holdfast.locks.lock import Lock
from holdfast.locks.options import LockOptions
from holdfast.runtime.functions import function_name, innermost_function
from holdfast.wire import AttemptMark

if TYPE_CHECKING:
    from holdfast.locks.lock import CoreProvider
    from holdfast.locks.sessions.hold import ClientHold


class Acquire(msgspec.Struct):
    """An I/O step that asks the client to acquire `keys`. The step's result is the held lock, a `ClientHold`."""

    keys: tuple[str, ...]
    options: LockOptions


class Call(msgspec.Struct):
    """The step that calls the user's code under the lock. It raises `LockLost` instead if the lock is already lost."""

    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: dict[str, Any]


class Complete(msgspec.Struct):
    """An I/O step that asks the client to store `result` for `retain_ms` and release the lock."""

    result: str
    retain_ms: int


class Mark(msgspec.Struct):
    """An I/O step that records the progress of a `once` attempt, such as "pending", and waits for the store's acknowledgement."""

    mark: AttemptMark
    check_after_ms: int | None = None
    note: str | None = None


class Release(msgspec.Struct):
    """An I/O step that releases a lock held for a database transaction. The result is whether the store confirmed the release."""

    hold: ClientHold
    user: object


type Step = Acquire | Call | Complete | Mark | Release
type Flow = Generator[Step, Any, Any]


class Finished(msgspec.Struct):
    """A marker that a decorator's step generator has finished. `result` is the generator's return value."""

    result: Any


def resume(flow: Flow, result: object) -> Step | Finished:
    """Send the last step's `result` (None at the start) into the generator `flow`. Return the next step, or `Finished`."""
    try:
        return flow.send(result)
    except StopIteration as end:
        return Finished(end.value)


def resume_after_error(flow: Flow, error: BaseException) -> Step | Finished:
    """Throw `error` into the generator `flow`. If the generator handles the error, return its next step or `Finished`."""
    try:
        return flow.throw(error)
    except StopIteration as end:
        return Finished(end.value)
    except RuntimeError as wrapper:
        # A generator replaces a `StopIteration` that passes through it (PEP 479), and the user's code may raise one.
        if not (isinstance(error, StopIteration) and wrapper.__cause__ is error):
            raise
        stop = error
    finally:
        del (
            error
        )  # its traceback refers to this frame, and the cycle would keep the grant in memory
    raise stop


AWAIT_REMEDY: Final = "write `await` before the call that it returns"


def refuse_unstarted_work(function: Callable[..., object], result: object, remedy: str) -> None:
    """Raise `TypeError` if the user's `function` has only returned its work: a coroutine, or its own body as a generator.

    `remedy` says how to run a coroutine. Any other generator may iterate over what the function has loaded under the lock.
    """
    if isinstance(result, Coroutine):
        result.close()
        raise TypeError(
            f"{function_name(function)} returned a coroutine, which would run after the lock was released; {remedy}"
        )
    if isinstance(result, GeneratorType | AsyncGeneratorType):
        code = result.gi_code if isinstance(result, GeneratorType) else result.ag_code
        if code is getattr(innermost_function(function), "__code__", None):
            raise TypeError(
                f"{function_name(function)} is a generator: its body would run after the lock was released"
            )


async def run_flow(flow: Flow, client: CoreProvider, queued_seconds: float = 0.0) -> Any:
    """Perform each I/O step that the generator `flow` yields, using `client`, and return the generator's result.

    `queued_seconds`, for which the call has already queued in the client, count towards the measured wait of its first acquire.
    """
    step = resume(flow, None)
    while isinstance(step, Acquire | Release):
        if isinstance(step, Release):
            core = client._current_core()  # noqa: SLF001 - the client's interface for its locks
            step = resume(flow, await core.sessions.release_kept_hold(step.hold, step.user))
            continue
        lock: Lock[Grant] = Lock(client, step.keys, step.options)
        if queued_seconds:
            lock._queued_seconds, queued_seconds = queued_seconds, 0.0  # noqa: SLF001 - it serves only this acquire
        grant = None
        try:
            async with lock as grant:
                step = await _run_under_lock(flow, grant)
        except Exception as error:
            if grant is not None:
                raise
            step = resume_after_error(flow, error)
    if not isinstance(step, Finished):
        raise TypeError(f"a flow yielded {type(step).__name__} without a lock")
    return step.result


async def _run_under_lock(flow: Flow, grant: Grant) -> Acquire | Release | Finished:
    hold = hold_of(grant)
    step = resume(flow, hold)
    while not isinstance(step, Acquire | Release | Finished):
        result = None
        try:
            if isinstance(step, Complete):
                await hold.session.complete(hold, step.result, step.retain_ms)
            elif isinstance(step, Mark):
                await hold.session.mark(hold, step.mark, step.check_after_ms, step.note)
            else:
                outer = running_grant.set(grant)
                try:
                    hold.begin_work(hold.find_user(grant))
                    result = step.function(*step.args, **step.kwargs)
                    if inspect.isawaitable(result):
                        result = await result
                    refuse_unstarted_work(step.function, result, AWAIT_REMEDY)
                finally:
                    running_grant.reset(outer)
        except BaseException as error:  # noqa: BLE001 - the flow handles or raises it
            step = resume_after_error(flow, error)
        else:
            step = resume(flow, result)
    return step
