"""Per-caller records of `acquire_lock` calls, which let `release_lock(key)` pick the right hold.

Programs acquire a lock in one thread and release it in another: a web framework runs both halves of a dependency on a pool, and
each line of a prompt is a task of its own. So `release_lock(key)` releases the client's hold, whichever thread or task acquired
it. One exception keeps two workers apart:

    time 0  thread A acquires k
    time 1  thread B requests k and is refused, because A holds it
    time 2  B runs its `finally: release_lock(k)`; A must not lose its lock by that

A caller that has requested a key itself releases only the result of its own request. That is stored in the context of the
caller (`contextvars`) and not by thread, because the threads of a pool work for one caller after the other. Only the latest keys
are stored.
"""

from __future__ import annotations

import contextvars
from typing import Final

RECORDS_PER_CONTEXT_MAX: Final = 128
"""The maximum number of acquire records in one context. On overflow, the older half is dropped."""


class AcquireRecord:
    """A record of one `acquire_lock` call, linked to the earlier ones. `token` is None unless the lock was granted."""

    __slots__ = ("client", "count", "key", "previous", "token")

    def __init__(self, client: int, key: str, previous: AcquireRecord | None) -> None:
        self.client: int = client
        self.key: str = key
        self.token: int | None = None
        self.previous: AcquireRecord | None = previous
        self.count: int = 1 if previous is None else previous.count + 1
        if self.count > RECORDS_PER_CONTEXT_MAX:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        each: AcquireRecord = self
        self.count = RECORDS_PER_CONTEXT_MAX // 2
        for _ in range(self.count - 1):
            each = each.previous or each
        each.previous = None


_latest: Final[contextvars.ContextVar[AcquireRecord | None]] = contextvars.ContextVar(
    "holdfast acquire record", default=None
)


def record_acquire(client: int, key: str) -> AcquireRecord:
    """Record in the current context that the caller requests `key`."""
    record = AcquireRecord(client, key, _latest.get())
    _latest.set(record)
    return record


def find_acquire_record(client: int, key: str) -> AcquireRecord | None:
    """Return the latest acquire record for `key` in the current or an inherited context, or None."""
    each = _latest.get()
    while each is not None and not (each.key == key and each.client == client):
        each = each.previous
    return each
