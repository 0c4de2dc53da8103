"""Per-caller records of `acquire_lock` calls, which let `release_lock(key)` pick the right hold.

Programs acquire a lock in one thread and release it in another: a web framework runs both halves of a dependency on a pool, and
an asyncio REPL runs each line as a task. So `release_lock(key)` releases the client's hold, whichever thread or task acquired
it. One exception keeps two workers apart:

    time 0  caller A acquires k
    time 1  caller B requests k and is refused, because A holds it
    time 2  B runs its `finally: release_lock(k)`; that call must not release A's lock

A caller that has requested a key itself releases only the result of its own request. A caller is a task, or else a thread. Its
records are in its context (`contextvars`), because a child task inherits that, and the threads of a pool work for one caller
after the other. When a context cannot keep a record, the requested keys are stored under the caller's identity instead.
"""

from __future__ import annotations

import asyncio
import contextvars
import weakref
from collections import OrderedDict
from typing import Final

RECORDS_PER_CONTEXT_MAX: Final = 128
"""The maximum number of acquire records in one context. On overflow, the older half is dropped."""

KEYS_PER_CALLER_MAX: Final = 10_000
"""The maximum number of requested keys that are remembered for one caller outside its context; enough for a large batch."""


class AcquireRecord:
    """A record of one `acquire_lock` call, linked to the earlier ones. `token` is None unless the lock was granted."""

    __slots__ = (
        "caller",
        "client",
        "count",
        "is_ended_by_close",
        "is_hidden_from_tasks",
        "keys",
        "previous",
        "token",
    )

    def __init__(
        self, client: int, keys: tuple[str, ...], caller: object, previous: AcquireRecord | None
    ) -> None:
        self.client: int = client
        self.keys: tuple[str, ...] = keys
        self.caller: weakref.ref[object] = weakref.ref(caller)
        self.token: int | None = None
        self.is_ended_by_close: bool = False
        self.is_hidden_from_tasks: bool = False
        """Whether lookups by asyncio tasks ignore this record, which was made on a pool thread or marks a release."""
        self.previous: AcquireRecord | None = previous
        self.count: int = 1 if previous is None else previous.count + 1
        if self.count > RECORDS_PER_CONTEXT_MAX:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        last: AcquireRecord = self
        self.count = RECORDS_PER_CONTEXT_MAX // 2
        for _ in range(self.count - 1):
            last = last.previous or last
        dropped = last.previous
        while dropped is not None:
            if dropped.token is None:
                dropped.remember_for_caller()
            dropped = dropped.previous
        last.previous = None

    def remember_for_caller(self) -> None:
        """Record the requested keys under the caller's identity, so that they are found from any `contextvars` context."""
        if (caller := self.caller()) is None:
            return
        requested = _requested.setdefault(caller, OrderedDict())
        for key in self.keys:
            requested.pop((self.client, key), None)
            requested[self.client, key] = None
            if len(requested) > KEYS_PER_CALLER_MAX:
                requested.popitem(last=False)


_latest: Final[contextvars.ContextVar[AcquireRecord | None]] = contextvars.ContextVar(
    "holdfast acquire record", default=None
)
_requested: Final[weakref.WeakKeyDictionary[object, OrderedDict[tuple[int, str], None]]] = (
    weakref.WeakKeyDictionary()
)


def record_acquire(client: int, keys: tuple[str, ...], caller: object) -> AcquireRecord:
    """Record in the current `contextvars` context that the task or thread `caller` is acquiring `keys`, and return the record."""
    record = AcquireRecord(client, keys, caller, _latest.get())
    _latest.set(record)
    return record


def record_release(granted: AcquireRecord, caller: object) -> None:
    """Record that `caller` released the lock it acquired. Tasks that it starts later may then release a newer lock on that key."""
    if granted.caller() is caller:
        record = record_acquire(granted.client, granted.keys, caller)
        record.token, record.is_hidden_from_tasks = granted.token, True


def find_acquire_record(client: int, key: str, caller: object) -> AcquireRecord | None:
    """Return the latest acquire record for `key` in the current or an inherited context, or None."""
    each = _latest.get()
    while each is not None and not (key in each.keys and each.client == client):
        each = each.previous
    is_hidden = each is not None and each.is_hidden_from_tasks and isinstance(caller, asyncio.Task)
    return None if is_hidden else each


def is_ended_by_close(key: object) -> bool:
    """Return whether closing the client ended the lock on `key` that this `contextvars` context last took with `acquire_lock`."""
    each = _latest.get()
    while each is not None and key not in each.keys:
        each = each.previous
    return each is not None and each.is_ended_by_close


def is_remembered(client: int, key: str, caller: object) -> bool:
    """Return whether `remember_for_caller` has recorded that `caller` requested `key` on this client."""
    return (client, key) in _requested.get(caller, ())
