"""Lets only one of the processes that have inherited an in-memory store use it.

    time 0  a server loads the application, which creates a client of `memory://`, and forks two workers
    time 1  one worker acquires a key, and so takes the client's claim: a lock on one byte of an unlinked file
    time 2  the other worker has a lock table of its own, but cannot take the claim, and is refused

A fork passes on the file, but not its locks, and the system frees them when their process ends. So a daemon, and children that run
one after another, keep working. Without the file, as after a daemon has closed all descriptors, nobody is refused.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import hashlib
import os
import weakref
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

from holdfast.runtime.logs import log
from holdfast.runtime.posix import HAS_POSIX

if HAS_POSIX:  # otherwise there are no forks
    import fcntl

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

_OFFSET_BYTES: Final = 7
"""The length of a claim's position in the file: too long for a collision, and short enough for a 64-bit offset."""


class _ClaimFile:
    """An unlinked file. It is never closed, because closing any descriptor of a file frees the process's locks on it."""

    descriptor: int

    def __init__(self) -> None:
        if hasattr(os, "memfd_create"):  # which needs no writable folder
            self.descriptor = os.memfd_create("holdfast-claims")
        else:
            import tempfile

            self.descriptor, path = tempfile.mkstemp()
            os.unlink(path)  # noqa: PTH108 - `mkstemp` returns text
        self._identity = os.fstat(self.descriptor)

    def is_open(self) -> bool:
        """Return whether the descriptor has been neither closed nor reused."""
        try:
            return os.path.samestat(os.fstat(self.descriptor), self._identity)
        except OSError:
            return False


@functools.cache
def _open_claim_file() -> _ClaimFile:
    return _ClaimFile()


def _find_claim_file() -> _ClaimFile | None:
    if not HAS_POSIX:
        return None
    try:
        if not _open_claim_file().is_open():
            _open_claim_file.cache_clear()
        return _open_claim_file()
    except OSError as error:
        log.debug("forked processes that share a client of memory:// go unnoticed: %s", error)
        return None


class ClaimScope:
    """The processes that inherit this object. For each store, they compete for one claim, unless `is_exempt` returns True."""

    def __init__(self, is_exempt: Callable[[], bool] = lambda: False) -> None:
        self.file: Final[_ClaimFile | None] = _find_claim_file()
        self.id: Final = os.urandom(16)
        self.is_exempt: Final = is_exempt

    @contextlib.contextmanager
    def include_new_clients(self) -> Iterator[None]:
        """Treat the clients that the block creates as inherited, for an integration that connects only after the fork."""
        token = _scope_of_new_clients.set(self)
        try:
            yield
        finally:
            _scope_of_new_clients.reset(token)


_scope_of_new_clients: Final[ContextVar[ClaimScope | None]] = ContextVar(
    "holdfast claim scope", default=None
)


class ProcessClaim:
    """The right of one process to grant the locks of the in-memory store `name`. Garbage collection gives it up."""

    def __init__(self, name: str) -> None:
        self.name: Final = name
        shared = _scope_of_new_clients.get()
        self._scope = shared or ClaimScope()
        digest = hashlib.blake2b(
            ascii(name).encode(), key=self._scope.id, digest_size=_OFFSET_BYTES
        )
        self._offset = int.from_bytes(digest.digest())
        if shared is None:  # otherwise another client may rely on the same byte
            finalizer = weakref.finalize(
                self, _try_lock, self._scope.file, self._offset, is_locked=False
            )
            finalizer.atexit = False  # a thread may hold a lock until the process ends

    def try_take(self) -> bool:
        """Take the claim for this process, or keep it. Return False if another process has it."""
        return self._scope.is_exempt() or _try_lock(self._scope.file, self._offset, is_locked=True)

    def release(self) -> None:
        """Give the claim up, if this process has it."""
        _try_lock(self._scope.file, self._offset, is_locked=False)


def _try_lock(file: _ClaimFile | None, offset: int, *, is_locked: bool) -> bool:
    if file is None or not file.is_open():
        return True
    command = fcntl.LOCK_EX | fcntl.LOCK_NB if is_locked else fcntl.LOCK_UN
    try:
        fcntl.lockf(file.descriptor, command, 1, offset)
    except OSError as error:  # any other error is no evidence of another process
        return error.errno not in (errno.EACCES, errno.EAGAIN)
    return True
