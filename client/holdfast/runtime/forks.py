"""Fork handling for clients, as needed by gunicorn with preload, Celery's prefork pool and multiprocessing.

Invariant: the child starts with new objects and does not touch those of the parent. The two share sockets and the selector:
closing a connection in the child would remove it from the PARENT's selector as well, and the parent would wait for it in vain.
So inherited objects are neither closed nor garbage-collected, not even when the child's interpreter ends.
"""

from __future__ import annotations

import os
import weakref
from typing import Final, Protocol


class Forkable(Protocol):
    """An object that must reset its state in a forked child."""

    def _reset_after_fork(self) -> None:
        """Reset the object in the child process, immediately after a fork."""
        ...


_registered: Final[weakref.WeakSet[Forkable]] = weakref.WeakSet()
_kept: Final[list[object]] = []


class _Process:
    """The id of the current process, and the number of forks that led to it."""

    pid = os.getpid()
    forks = 0


def count_forks() -> int:
    """Return the number of forks since this module was imported, after resetting the registered objects if there is a new one."""
    if _Process.pid != os.getpid():
        _after_fork_in_child()
    return _Process.forks


def register_for_fork_reset(each: Forkable) -> None:
    """Register an object, by weak reference, to be reset in every forked child."""
    _registered.add(each)


def prevent_garbage_collection(*inherited: object) -> None:
    """Protect objects inherited from the parent process from garbage collection."""
    _kept.append(inherited)


def _after_fork_in_child() -> None:
    _Process.pid = os.getpid()
    _Process.forks += 1
    for each in list(_registered):
        each._reset_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_after_fork_in_child)
