"""The queue on which the idle threads of the client's pools wait.

A thread that waits for a lock or a `queue` links a record on its stack into a table of the interpreter. Only
Python's fork hooks clear that table:

    time 0  a pool thread of the parent waits for work
    time 1  the process forks in C, as uWSGI does; the child's new threads reuse that thread's stack
    time 2  a lock is released in the child, the interpreter follows the overwritten record, and the child crashes

So idle threads wait on a pipe. Windows is exempt: it has no forks, and its pipes are too small for a full queue.
"""

from __future__ import annotations

import contextlib
import os
import sys
import weakref
from collections import deque
from typing import TYPE_CHECKING, Protocol

from holdfast.runtime.posix import HAS_POSIX

if TYPE_CHECKING:
    from collections.abc import Callable


class WorkQueue[T](Protocol):
    """The unbounded queue of a thread pool. The pool enforces its own limit through `qsize`."""

    def put(self, item: T, /) -> None:
        """Add an item."""

    def get(self) -> T:
        """Wait for the oldest item, and remove it."""

    def qsize(self) -> int:
        """Return the number of items."""


def has_greenlets() -> bool:
    """Return whether a library is loaded that may turn threads into greenlets."""
    return "gevent.monkey" in sys.modules or "eventlet" in sys.modules


def new_work_queue[T](standard: Callable[[], WorkQueue[T]]) -> WorkQueue[T]:
    """Return a `PipeQueue` on POSIX, unless greenlets may be in use; otherwise return `standard()`."""
    return PipeQueue() if HAS_POSIX and not has_greenlets() else standard()


class PipeQueue[T]:
    """A queue whose readers block on a pipe with one byte for each item. The pipe opens lazily, and holds at least 16 KiB."""

    def __init__(self) -> None:
        self._items: deque[T] = deque()
        self._pipes: list[_Pipe] = []
        self._is_adding = False

    def put(self, item: T, /) -> None:
        """Add an item."""
        pipe = self._pipe()
        # A signal handler may have stopped a call whose item has no byte yet. That item would take the byte of this one.
        wakeups = b".." if self._is_adding else b"."
        try:
            self._is_adding = True
            self._items.append(item)
        finally:  # a signal handler may raise after the call
            self._is_adding = False
            os.write(pipe.writer, wakeups)

    def get(self) -> T:
        """Wait for the oldest item, and remove it."""
        pipe = self._pipe()
        while True:
            os.read(pipe.reader, 1)
            # A byte without an item is such a second one, or is from a forked child that has returned into an interrupted call.
            with contextlib.suppress(IndexError):
                return self._items.popleft()

    def qsize(self) -> int:
        """Return the number of items."""
        return len(self._items)

    def release_pipe(self) -> None:
        """Close the pipe without waiting for the garbage collector. Call this when no thread will read again."""
        self._pipes.clear()

    def _pipe(self) -> _Pipe:
        if pipes := self._pipes[:1]:
            return pipes[0]
        pipe = _Pipe()
        self._pipes.append(pipe)
        return next(iter(self._pipes), pipe)  # threads that race here all take the first


class _Pipe:
    """A pipe that closes when its last user drops it, so that a late writer never meets a reused descriptor."""

    def __init__(self) -> None:
        self.reader, self.writer = pipe = os.pipe()
        weakref.finalize(self, _close_pipe, pipe, os.getpid()).atexit = False


def _close_pipe(pipe: tuple[int, int], pid: int) -> None:
    if pid == os.getpid():  # a child may have closed the descriptors and reused their numbers
        for descriptor in pipe:
            os.close(descriptor)
