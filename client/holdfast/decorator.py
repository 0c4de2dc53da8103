"""The `locked` decorator, and the grant of the running decorated function."""

from __future__ import annotations

import contextvars
import functools
import inspect
import logging
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING, Any, Final, Literal, ParamSpec, Protocol, TypeAlias, TypeVar

from holdfast.errors import InDoubt, NotAcquired
from holdfast.key_templates import KeyTemplates
from holdfast.runtime.context import call_with_value
from holdfast.runtime.functions import function_name, is_coroutine_or_generator

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from contextlib import AbstractAsyncContextManager

    from holdfast.grant import Grant

log: logging.Logger = logging.getLogger("holdfast")

P = ParamSpec("P")
R = TypeVar("R")
G_co = TypeVar("G_co", bound="Grant", covariant=True)

OnHeld: TypeAlias = Literal["raise", "skip", "wait"]

running_grant: Final[contextvars.ContextVar[Grant | None]] = contextvars.ContextVar(
    "holdfast grant", default=None
)


class RepeatableExit(Protocol[G_co]):
    """A blocking lock whose block can be left again if an interrupt prevented `__exit__` from running."""

    def __enter__(self) -> G_co: ...

    def __exit__(self, exc_type: object, exc: BaseException | None, tb: object, /) -> None: ...

    def _exit_if_entered(self, error: BaseException | None) -> None: ...


class GrantScope:
    """Makes a grant the result of `current_grant` inside a `with` block of a coroutine.

    A class, because `contextlib.contextmanager` assigns to the body's exception, which may be frozen.
    """

    def __init__(self, grant: Grant) -> None:
        self._grant = grant

    def __enter__(self) -> None:
        self._token = running_grant.set(self._grant)

    def __exit__(self, *_: object) -> None:
        running_grant.reset(self._token)


def current_grant() -> Grant:
    """Return the grant of the innermost running `once` or `locked` function.

    Returns:
        The grant, with its fencing token.

    Raises:
        LookupError: No such function is running.
    """
    grant = running_grant.get()
    if grant is None:
        raise LookupError(
            "current_grant() must be called inside a function decorated with `locked` or `once`"
        )
    return grant


def warn_if_in_doubt(error: NotAcquired) -> None:
    """Log a warning if a refusal that the caller will not see concerns a key in doubt."""
    if isinstance(error, InDoubt):
        log.warning("%s: the key stays blocked until it is resolved", error)


def on_held_timeout(on_held: OnHeld, wait: float | None) -> float | None:
    """Return the wait time in seconds that the `on_held` option implies, or None for no limit."""
    if on_held not in ("raise", "skip", "wait"):
        raise ValueError(f"on_held must be 'raise', 'skip' or 'wait', not {on_held!r}")
    if on_held != "wait":
        return wait
    if wait not in (0.0, None):
        raise ValueError(
            "on_held='wait' waits without a time limit; to set one, use 'raise' or 'skip' with `wait`"
        )
    return None


def wrap_coroutine_in_lock(
    function: Callable[P, Awaitable[R]],
    templates: str | Sequence[str],
    lock_for: Callable[[list[str]], AbstractAsyncContextManager[Grant]],
    on_held: OnHeld,
) -> Callable[P, Coroutine[Any, Any, R | None]]:
    """Wrap a coroutine function so that each call runs under a lock."""
    if not inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{function_name(function)} is not an `async def`; use a client from holdfast.connect_sync"
        )
    keys_for = KeyTemplates(function, templates)

    @functools.wraps(function)
    async def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        async with AsyncExitStack() as stack:
            try:
                grant = await stack.enter_async_context(lock_for(keys_for(args, kwargs)))
            except NotAcquired as error:  # of this lock, not from the body
                if on_held == "skip":
                    warn_if_in_doubt(error)
                    return None
                raise
            with GrantScope(grant):
                return await function(*args, **kwargs)

    return run


def wrap_function_in_lock(
    function: Callable[P, R],
    templates: str | Sequence[str],
    lock_for: Callable[[list[str]], RepeatableExit[Grant]],
    on_held: OnHeld,
) -> Callable[P, R | None]:
    """Wrap a blocking function so that each call runs under a lock."""
    if is_coroutine_or_generator(function):
        raise TypeError(
            f"{function_name(function)} is a coroutine or a generator: its body would run after the lock was released"
        )
    keys_for = KeyTemplates(function, templates)

    @functools.wraps(function)
    def run(*args: P.args, **kwargs: P.kwargs) -> R | None:
        lock = lock_for(keys_for(args, kwargs))
        grant = None
        try:
            with lock as grant:
                return call_with_value(running_grant, grant, function, *args, **kwargs)
        except BaseException as error:
            lock._exit_if_entered(error)
            if grant is None and on_held == "skip" and isinstance(error, NotAcquired):
                warn_if_in_doubt(error)
                return None
            raise

    return run
