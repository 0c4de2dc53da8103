"""`GuardedBlock`, the base of the context managers that let go of their keys even if a signal handler interrupts their exit.

Python runs a pending handler at the first instruction of a function, which no `try` can cover:

    time 0  the body of `with lock:` ends, and the statement calls `__exit__`
    time 1  SIGALRM's handler raises before the first line of `__exit__` has run
    time 2  the program handles the exception, and the client renews the lock for ever

So each lookup of `__exit__` returns an `_ExitCall` of its own. When that is called, code in C hands the interpreter the only
reference to a `partial`, which therefore dies as soon as the call ends. A weak reference reports that death, unless the first line
has removed it. A traceback cannot delay the report, because no frame refers to the `partial`.

Invariant: only a *call* of `__exit__` ends a block. One that is dropped, as after `ExitStack.pop_all`, may belong to running work.

A signal handler can still cause this trouble:

* The lock can stay held if it raises in `ExitStack` or the program's own wrapper, just as an `async with` block begins to exit, or
  a second time during the cleanup. Under asyncio, a program should use `loop.add_signal_handler` and cancel the task instead.
* If it raises during a blocking client's first call, in `memory://` under asyncio, or in `MemoryGuard`, an internal mutex may stay
  locked.
* If it raises an `OSError`, such as `TimeoutError`, just as redis-py polls its socket, redis-py discards the exception, and the
  call goes on.
* If it interrupts the update of a `memory://` table, as a finalizer can too, it can only release locks.
* If it forks, and the child returns into the interrupted call, that call may raise `ClientClosed` or never return.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from functools import partial
from itertools import repeat, starmap
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Generator


class _ExitCall(starmap):  # type: ignore[type-arg]  # generic only for the type checker
    """The `__exit__` of one `with` statement. As an iterator, it yields the function to which each call goes.

    It cannot be a `partial`, because `partial(lock.__exit__, ...)` would take it apart.
    """

    # The slots are cleared before the iterator, so a dropped instance reports nothing.
    __slots__ = ("__weakref__", "method", "watch")

    method: object
    watch: object

    __call__ = property(next)

    def __getattribute__(self, name: str) -> object:
        """Pass for the plain method. A debugger that looked up `__call__` here would otherwise end the block."""
        return getattr(super().__getattribute__("method"), name)


class _ExitDescriptor:
    def __get__(self, block: Any, owner: type[Any]) -> object:
        if block is None:  # as for `ExitStack`
            return owner._exit  # noqa: SLF001 - the descriptor is part of `GuardedBlock`
        first: dict[None, object] = {}
        method = block._exit  # noqa: SLF001 - as above
        call = _ExitCall(first.pop, repeat((None, method)))  # a second call gets the plain method
        call.method = method
        first[None] = watched = partial(block._exit_watched, weakref.proxy(call))  # noqa: SLF001 - as above
        call.watch = weakref.ref(watched, block._finish_skipped_exit)  # noqa: SLF001 - as above
        return call


class GuardedBlock[U]:
    """A base class that provides `__exit__`. `U` is one use of the context manager, from its entry to its exit.

    A subclass's `__enter__` must make no call after it has acquired anything, except inside a `try` that gives it back.
    """

    def _find_use(self) -> U | None:
        """Return the use that the caller's block ends, or None if there is none."""
        raise NotImplementedError

    def _end_use(self, use: U | None, error: BaseException | None) -> bool | None:
        """End `use`, whose body has raised `error`, and return the result of `__exit__`."""
        raise NotImplementedError

    def _finish_use(self, use: U, error: BaseException | None) -> None:
        """Let go of what `use` still holds, because `_end_use` has raised or was skipped. This is safe to repeat."""
        raise NotImplementedError

    def _exit(self, exc_type: object, exc: BaseException | None, tb: object) -> bool | None:
        return self._exit_watched(None, exc_type, exc, tb)

    def _exit_watched(
        self, call: _ExitCall | None, _type: object, error: BaseException | None, _tb: object
    ) -> bool | None:
        use = None
        try:
            if call is not None:
                del call.watch  # no handler can run between this and the next `try`
        except ReferenceError:
            pass  # the garbage collector is closing a generator, and has cleared the watch already
        try:
            use = self._find_use()
            return self._end_use(use, error)
        except BaseException:
            if use is not None or (use := self._find_use()) is not None:
                self._finish_use(use, error)
            raise

    def _finish_skipped_exit(self, _watch: object) -> None:
        """End the caller's use as failed, because the outcome of its body is unknown."""
        if (use := self._find_use()) is not None:
            self._finish_use(use, InterruptedError("a signal has interrupted the end of the block"))

    if TYPE_CHECKING:

        def __exit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None: ...

    else:
        __exit__ = _ExitDescriptor()


class _GeneratorBlock(GuardedBlock["Generator[Any]"], contextlib.ContextDecorator):
    """A context manager of `contextlib` whose generator is closed if its entry or its exit is interrupted."""

    def __init__(self, start: Callable[[], Generator[Any]]) -> None:
        self._start = start
        self._generator = generator = start()
        self._manager = contextlib.contextmanager(lambda: generator)()
        self._is_entered = False

    def __enter__(self) -> object:
        if self._is_entered:
            raise RuntimeError("this context manager was entered before; call its function again")
        self._is_entered = True
        try:
            return self._manager.__enter__()
        except BaseException:
            self._generator.close()
            raise

    def _find_use(self) -> Generator[Any]:
        return self._generator

    def _end_use(self, use: Generator[Any] | None, error: BaseException | None) -> bool | None:
        if error is None:
            return self._manager.__exit__(None, None, None)
        return self._manager.__exit__(type(error), error, error.__traceback__)

    def _finish_use(self, use: Generator[Any], error: BaseException | None) -> None:
        use.close()

    def __call__(self, function: Any) -> Any:
        """Decorate `function`, so that each of its calls runs in a new block."""

        @functools.wraps(function)
        def run(*args: object, **kwargs: object) -> object:
            with _GeneratorBlock(self._start):
                return function(*args, **kwargs)

        return run


def guarded_contextmanager(function: Callable[..., Generator[Any]]) -> Callable[..., Any]:
    """Like `contextlib.contextmanager`, for a generator that holds a key while it is suspended."""

    @functools.wraps(function)
    def create_block(*args: object, **kwargs: object) -> object:
        return _GeneratorBlock(partial(function, *args, **kwargs))

    return create_block
