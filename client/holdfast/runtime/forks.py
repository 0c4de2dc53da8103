"""Fork detection, as needed by gunicorn with preload, Celery's prefork pool, multiprocessing and uWSGI.

Invariants:
* The child starts with new objects and does not touch those of the parent. The two share sockets and the selector: closing a
  connection in the child would remove it from the PARENT's selector as well, and the parent would wait for it in vain. So
  inherited objects are neither closed nor garbage-collected, not even when the child's interpreter ends.
  The exception is a blocking socket of an application's thread, which is in no selector (see `SocketCutoff`).
* A fork made in C runs none of Python's fork hooks. Code therefore calls `count_forks` before it uses per-process state.
* `count_forks` returns only after every reset has run, whichever thread or signal handler noticed the fork first.
"""

from __future__ import annotations

import atexit
import mmap
import os
import sys
import threading
import weakref
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable


class Forkable(Protocol):
    """An object that must reset its state in a forked child."""

    def _reset_after_fork(self) -> None:
        """Reset the object in a forked child.

        A reset must not block or call `count_forks`. It must be safe to repeat, because a signal handler or finalizer that
        interrupts it runs it again.
        """
        ...


# Not a `WeakSet`, which cannot be copied atomically.
_registered: Final[set[weakref.ref[Forkable]]] = set()

_kept: Final[list[object]] = []
# The interpreter clears a module's globals at exit. The list outlives that in a cycle through a code object, which the garbage
# collector cannot see. `ctypes` could add a reference instead, but some builds of Python lack it.
_kept.append((lambda: None).__code__.replace(co_consts=(None, _kept)))


class _Process:
    """The fork state of one process: its pid, how many forks led to it, and the inherited objects that still need a reset."""

    def __init__(self, forks: int) -> None:
        self.pid = os.getpid()
        self.forks = forks
        self.pending_resets = _registered.copy()
        self.resetting = threading.RLock()
        self.children: dict[int, _Process] = {}
        """Filled only in a child, whose threads agree here on one successor."""


def _map_fork_marker() -> mmap.mmap | None:
    """Map a memory page that the kernel zeroes in every forked child. Return None if the system does not support such pages."""
    if sys.platform != "linux" or not hasattr(mmap, "MAP_PRIVATE"):
        return None
    marker = mmap.mmap(-1, mmap.PAGESIZE, flags=mmap.MAP_PRIVATE)
    # An emulator may accept any advice without following it, so invalid advice must fail.
    is_honest = not _try_advise(marker, -1)
    if not (is_honest and _try_advise(marker, _MADV_WIPEONFORK)):
        return None
    marker[0] = 1
    return marker


def _try_advise(memory: mmap.mmap, advice: int) -> bool:
    try:
        memory.madvise(advice)
    except OSError:
        return False
    return True


_MADV_WIPEONFORK: Final = 18
_marker: Final = _map_fork_marker()
"""Nonzero while `_process` is this process. Reading it saves several `getpid` system calls in each lock cycle."""
_process = _Process(0)


def count_forks() -> int:
    """Return how many forks led to this process since import. The first call in a forked child resets the registered objects."""
    if _marker is not None and _marker[0]:
        return _process.forks
    process = _process
    return process.forks if process.pid == os.getpid() else _reset_child(process)


def _reset_child(parent: _Process) -> int:
    """Reset the registered objects after a fork, and return the new fork count.

    Other threads wait for the resets. A signal handler that interrupts this thread finishes the resets itself.
    """
    global _process  # noqa: PLW0603 - one assignment publishes the finished reset
    child = parent.children.setdefault(os.getpid(), _Process(parent.forks + 1))
    with child.resetting:
        for reference in child.pending_resets.copy():
            if (each := reference()) is not None and reference in child.pending_resets:
                each._reset_after_fork()  # noqa: SLF001 - a hook that users do not see
            child.pending_resets.discard(reference)
        _process = child
        if _marker is not None:
            _marker[0] = 1
    return child.forks


def register_for_fork_reset(each: Forkable) -> None:
    """Register an object, by weak reference, to be reset in every child that is forked from now on."""
    count_forks()
    _registered.add(weakref.ref(each, _registered.discard))


def prevent_garbage_collection(*inherited: object) -> None:
    """Protect objects inherited from the parent process from garbage collection, also at exit."""
    _kept.append(inherited)


class ProcessLocal[T]:
    """A per-process value, such as a mutex. A forked child creates a new value, and never garbage-collects the parent's value."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        self._values: dict[int, T] = {}
        register_for_fork_reset(self)

    def get(self) -> T:
        """Return the value of this process. If threads race to create it, all get the same one."""
        forks = count_forks()
        if forks not in self._values:
            self._values.setdefault(forks, self._create())
        return self._values[forks]

    def list_inherited(self) -> list[T]:
        """Return the values of this process's ancestors, as they were at the fork."""
        forks = count_forks()
        return [value for each, value in self._values.copy().items() if each != forks]

    def _reset_after_fork(self) -> None:
        prevent_garbage_collection(*self._values.values())


class SocketCutoff:
    """Cuts every forked child off from a socket that an application's thread uses, for as long as this object is referenced.

    The child of a signal handler may return into the interrupted call. It would repeat the parent's request, or take its response.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self._identity = os.fstat(descriptor)
        register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        if not self._is_same_socket():
            return
        try:
            placeholder = os.open(os.devnull, os.O_RDWR)
        except OSError:
            return  # as in a chroot; an error would break every child, though few return into a call
        os.dup2(placeholder, self._descriptor, inheritable=False)
        os.close(placeholder)

    def _is_same_socket(self) -> bool:
        """Return whether the descriptor is known to have been neither closed nor reused."""
        if self._identity.st_ino == 0:  # without inode numbers, all sockets look the same
            return False
        try:
            return os.path.samestat(os.fstat(self._descriptor), self._identity)
        except OSError:
            return False


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=count_forks)
atexit.register(count_forks)  # a child forked in C may exit without having called Holdfast
