"""The locks of `acquire_lock` that a client has lost, and that their workers have not released yet.

Such a *stale* worker may call `release_lock(key)` or `grant_of(key)` at any time, when a *successor* in the same process holds the
*live* lock. `ownership.py` may be unable to tell the two apart. Their releases are then counted instead of attributed:

    time 0  worker A loses k, and worker B is granted k               1 lost lock, 0 ambiguous releases
    time 1  one of them releases k; it may be A, so B's lock stays    1 lost lock, 1 ambiguous release
    time 2  the other one releases k                                  the releases outnumber the lost locks: k is freed

* The live lock is freed only when its holder must be among those who have released. A release by a recognized stale worker takes
  its lock off the count, so it too can be the one at time 2.
* Between times 1 and 2 the lost lock still counts, because the worker that is left may be A, which must not get B's fence.
* A worker need not release a lost lock. The lock stops counting when that worker is known to have ended.

The event loop adds locks without a mutex. All other methods run under `LostLocks.mutex`, which the loop of a blocking client
never takes: a signal handler may interrupt its holder, and wait for that loop.
"""

from __future__ import annotations

import asyncio
import itertools
import threading
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from holdfast.sessions.hold import AcquireRecord
    from holdfast.sessions.pool_jobs import PoolJob

LOST_LOCKS_MAX: Final = 100_000
"""The number of lost locks that a client remembers. A program may let all its locks run out, and never release one."""
LOSSES_BETWEEN_SWEEPS: Final = 10_000
"""The number of losses after which those beyond `LOST_LOCKS_MAX` are forgotten. A sweep visits every key."""
LOST_LOCKS_PER_KEY_MAX: Final = 100
"""The number of unreleased lost locks that count for one key. Each call by that key looks at all of them."""
JOBS_MAX: Final = 32
"""The number of calls whose job of a thread pool is remembered. Each keeps the arguments and the result of that job alive."""


class KeyLosses:
    """The unreleased lost locks of one key, and the ambiguous releases since."""

    __slots__ = ("_calls", "_doubted", "_releases", "expects_release_by_key")

    def __init__(self) -> None:
        self._calls: dict[AcquireRecord, bool] = {}
        """The call that got each lock, oldest first, and whether the end of its caller will be the end of the worker."""
        self._releases = 0
        self._doubted: AcquireRecord | None = None
        """The call of the lock that was live at the last ambiguous release, which may have been its holder's."""
        self.expects_release_by_key: bool = False
        """Whether a lost lock was released by its grant, so that the worker's `finally` with the key is no news for the log."""

    def __len__(self) -> int:
        return len(self._calls)

    def add(self, call: AcquireRecord) -> None:
        """Count the lock of `call` as lost."""
        self._calls[call] = is_worker_running(call.find_caller())
        if len(self._calls) > LOST_LOCKS_PER_KEY_MAX:
            self._calls.pop(list(self._calls)[0], None)  # noqa: RUF015 - other threads change it

    def list_unreleased(self, live: AcquireRecord | None) -> list[AcquireRecord]:
        """Return the calls whose lost locks still count, oldest first. `live` is the call that holds the key now."""
        for call, ends_with_caller in self._calls.copy().items():
            if call.is_released:
                self._calls.pop(call, None)
            elif ends_with_caller and has_ended(call.find_caller()):
                self._calls.pop(call, None)
                self._releases = max(0, self._releases - 1)  # one of them may have been its own
        calls = list(self._calls)
        if self._releases < len(calls) or (calls and self._is_doubted(live)):
            return calls
        for call in calls:
            self._calls.pop(call, None)
        self._releases, self._doubted = 0, None
        return []

    def count_ambiguous_release(self, live: AcquireRecord | None) -> bool:
        """Count a release that may be any worker's. Return whether the lock of `live` must now be freed."""
        self._releases += 1
        self._doubted = live
        return self._has_holder_released(live)

    def release(self, call: AcquireRecord, live: AcquireRecord | None) -> bool:
        """End the lost lock of `call`, whose own worker releases it. Return whether the lock of `live` must now be freed."""
        self._calls.pop(call, None)
        return self._has_holder_released(live)

    def _has_holder_released(self, live: AcquireRecord | None) -> bool:
        if self._releases <= len(self._calls) or not self._is_doubted(live):
            return False
        self._calls.clear()
        self._releases, self._doubted = 0, None
        return True

    def _is_doubted(self, live: AcquireRecord | None) -> bool:
        return live is not None and live is self._doubted


class LostLocks:
    """The lost locks of one client, by the first key of their calls. A key stays listed after its lost locks are released."""

    def __init__(self) -> None:
        self.mutex: Final = threading.RLock()
        self.by_key: Final[dict[str, KeyLosses]] = {}
        self._calls_with_jobs: deque[AcquireRecord] = deque()
        self._losses = itertools.count(1)

    def add(self, call: AcquireRecord, job: PoolJob | None) -> None:
        """Count the lock of `call` as lost, unless that was done before. `job` has made the call."""
        if call.is_lost or call.key is None:
            return
        call.is_lost = True
        self.by_key.setdefault(call.key, KeyLosses()).add(call)
        self.remember_job(call, job)
        if next(self._losses) % LOSSES_BETWEEN_SWEEPS == 0:
            self._forget_oldest_keys()

    def _forget_oldest_keys(self) -> None:
        room = LOST_LOCKS_MAX
        for key, losses in reversed(self.by_key.copy().items()):
            if room <= 0:
                self.by_key.pop(key, None)
            room -= max(1, len(losses))

    def remember_job(self, call: AcquireRecord, job: PoolJob | None) -> None:
        """Remember which job of a thread pool has made `call`, so that the thread's later jobs are not taken for it."""
        if job is not None:
            call.job = job
            self._calls_with_jobs.append(call)
            if len(self._calls_with_jobs) > JOBS_MAX:
                self._calls_with_jobs.popleft().job = None

    def list_unreleased(self, key: str, live: AcquireRecord | None) -> list[AcquireRecord]:
        """Return the calls whose lost locks on `key` still count, oldest first. `live` is the call that holds the key now."""
        losses = self.by_key.get(key)
        calls = [] if losses is None else losses.list_unreleased(live)
        if losses is not None and not calls:
            for call in self._calls_with_jobs.copy():
                if call.key == key:
                    call.job = None
        return calls


def is_worker_running(caller: object) -> bool:
    """Return whether the task or thread that has called `acquire_lock` still runs, and so seems to do the work itself.

    A task under `gather` or `wait_for` ends as soon as it has the lock, and a pool may end an idle thread. Their worker goes on.
    """
    thread = getattr(caller, "thread", None)
    is_lent = getattr(caller, "is_pooled", False) or type(thread).__module__.startswith("anyio.")
    return not is_lent and not has_ended(caller)


def has_ended(caller: object) -> bool:
    """Return whether a task or thread has ended. None stands for one that has been garbage-collected."""
    if isinstance(caller, asyncio.Task):
        return caller.done()
    return getattr(caller, "thread", caller) not in threading.enumerate()
