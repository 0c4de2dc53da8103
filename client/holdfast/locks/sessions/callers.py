"""The guard that keeps a caller without a lock from releasing another caller's.

A call by key has only one possible subject (`claims.py`), and any task or thread may make it. That alone would make this
program free the holder's lock:

    try:
        if hf.acquire_lock(key): ...
    finally:
        hf.release_lock(key)

So a caller remembers the keys for which it has *no lock*: its last acquire has failed or is unfinished, or it has released that
lock itself. Such a caller may name a lock only if it has acquired that very one. The guard never chooses between locks.

A caller is a task, or else a thread's job in one `contextvars` context. A thread that is in no pool has one job. A pool's job
also counts as the earlier jobs of its thread whose context it has inherited, as the `sync_to_async` calls of one request do.

The guard remembers each caller's last 10,000 refused and 1,000 released keys. A pool's thread keeps the arguments of its last job
that called by key.
"""

from __future__ import annotations

import contextvars
import threading
import weakref
from collections import OrderedDict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast.locks.sessions.pool_jobs import ContextMark, PoolJob
from holdfast.runtime.contexts import find_pool_job

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Iterable

FAILURES_MAX: Final = 10_000
"""The number of keys that a caller remembers to have asked for in vain, as in a large `asyncio.gather`."""
RELEASES_MAX: Final = 1_000
"""The number of keys that a caller remembers to have released."""
EARLIER_JOBS_MAX: Final = 16
"""The number of earlier jobs that a pool's job counts as."""


class Caller:
    """A task, or a thread's job, and the keys for which it has no lock.

    It stores the hash of a key and its `scope`, the number of a client or lock object, because a key may be personal data.
    """

    __slots__ = ("__weakref__", "_failures", "_releases", "name")

    def __init__(self, name: str) -> None:
        self.name: Final = name
        self._failures: OrderedDict[int, None] = OrderedDict()
        self._releases: OrderedDict[int, None] = OrderedDict()

    def note_failure(self, scope: int, keys: Iterable[str]) -> None:
        """Record that the caller's last acquire of `keys` has failed, or has not succeeded yet."""
        _remember(self._failures, scope, keys, FAILURES_MAX)

    def note_release(self, scope: int, keys: Iterable[str]) -> None:
        """Record that the caller has released its own lock on `keys`."""
        _remember(self._releases, scope, keys, RELEASES_MAX)

    def note_grant(self, scope: int, keys: Iterable[str]) -> None:
        """Record that the caller has acquired `keys`."""
        for key in keys:
            self._failures.pop(hash((scope, key)), None)
            self._releases.pop(hash((scope, key)), None)

    def has_failed(self, scope: int, key: str) -> bool:
        """Return whether the caller's last acquire of `key` has failed, or has not succeeded yet."""
        return hash((scope, key)) in self._failures

    def has_released(self, scope: int, key: str) -> bool:
        """Return whether the caller has itself released the last lock that it got on `key`."""
        return hash((scope, key)) in self._releases


def _remember(
    hashes: OrderedDict[int, None], scope: int, keys: Iterable[str], count_max: int
) -> None:
    for key in keys:
        hashed = hash((scope, key))
        hashes.pop(hashed, None)
        hashes[hashed] = None
        if len(hashes) > count_max:
            hashes.popitem(last=False)


class Origin(NamedTuple):
    """The callers that one call comes from."""

    own: tuple[Caller, ...]
    """The task or job that calls. A job that runs a method for a task comes before that task."""
    earlier: tuple[Caller, ...] = ()
    """The earlier jobs whose context the calling job has inherited, newest first."""

    def is_among(self, callers: tuple[Caller, ...]) -> bool:
        """Return whether the call comes from one of `callers`."""
        return not set(self.own + self.earlier).isdisjoint(callers)

    def has_no_lock(self, scope: int, key: str, acquirers: tuple[Caller, ...] = ()) -> bool:
        """Return whether the guard keeps the call from a lock on `key` that `acquirers` have acquired.

        A job is asked before its task, because a stored method serves anybody in the name of the task that looked it up:

            time 0  a task stores `acquire = hf.acquire_lock` and `release = hf.release_lock`
            time 1  two threads call `acquire(key)`, and one is refused
            time 2  the refused one calls `release(key)`
        """
        for caller in self.own + self.earlier:
            if caller in acquirers:
                return False
            if caller.has_failed(scope, key) or caller.has_released(scope, key):
                return True
        return False


class _Job(NamedTuple):
    """The last job that has made a call in a context."""

    thread: threading.Thread
    pool_job: PoolJob | None
    origin: Origin


_last_job: Final[contextvars.ContextVar[_Job | None]] = contextvars.ContextVar(
    "holdfast caller", default=None
)
_origins_of_tasks: Final[weakref.WeakKeyDictionary[asyncio.Task[Any], Origin]] = (
    weakref.WeakKeyDictionary()
)


def find_origin(
    running: asyncio.Task[Any] | None, delegating: asyncio.Task[Any] | None = None
) -> Origin:
    """Return the origin of the current call, given the `running` task, or else the task for which this thread calls."""
    if running is not None:
        return _find_origin_of_task(running)
    job = _find_origin_of_job()
    if delegating is None:
        return job
    return Origin(job.own + _find_origin_of_task(delegating).own, job.earlier)


def _find_origin_of_task(task: asyncio.Task[Any]) -> Origin:
    known = _origins_of_tasks.get(task)
    return known or _origins_of_tasks.setdefault(
        task, Origin((Caller(f"task {task.get_name()!r}"),))
    )


def _find_origin_of_job() -> Origin:
    thread, last = threading.current_thread(), _last_job.get()
    earlier: tuple[Caller, ...] = ()
    if last is not None and last.thread is thread:
        if last.pool_job is None or last.pool_job.identity is find_pool_job():
            return last.origin
        if not last.pool_job.has_left_its_context():
            earlier = (last.origin.own + last.origin.earlier)[:EARLIER_JOBS_MAX]
    identity = find_pool_job()
    pool_job = None if identity is None else PoolJob(identity, ContextMark())
    origin = Origin((Caller(f"thread {thread.name!r}"),), earlier)
    _last_job.set(_Job(thread, pool_job, origin))
    return origin
