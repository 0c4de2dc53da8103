"""Names for a client's tasks and threads, which the cluster uses for deadlock detection.

Invariant: a task or thread keeps its name as long as it holds a lock, no other one of this client has the same, and the name
says nothing about the person or the work: `task 3`. The user's text (`context=`) is put before the name and never replaces it.
If the text alone were the name, two tasks with the same text would be one to the cluster:

    time 0  task A holds k, task B holds j, both with the context "collect"
    time 1  A waits for j, which "collect" holds: to the cluster that is A itself, and it refuses a deadlock that does not exist

For the same reason a new text is not shown while the task holds a lock: the task keeps the name under which it acquired that. A
lock with its own session (`ttl`, `max_hold`, `progress_within`) does not count as one of the same task, because the cluster tells
tasks apart within a session. SQL and Redis detect no deadlocks, so there every request has its own text.
"""

from __future__ import annotations

import asyncio
import inspect
import itertools
import threading
import weakref
from typing import Final

from holdfast import wire

NAME_BYTES_MAX: Final = 28
"""The bytes of a context reserved for the generated name, such as `(thread 3)`."""
CONTEXT_LABEL_BYTES_MAX: Final = wire.CONTEXT_BYTES_MAX - NAME_BYTES_MAX
"""The maximum size of the user's `context` label in bytes."""


class ThreadHolderIdentity:
    """The identity of a thread as a lock holder. Unlike a thread id, it is never reused."""

    __slots__ = ("__weakref__", "is_pooled", "is_private", "is_split", "name", "thread")

    def __init__(self, *, is_private: bool = False) -> None:
        self.is_private: bool = is_private
        """Whether it stands for one call that a pool's thread makes for a task. No later call runs under that lock."""
        self.thread: threading.Thread = threading.current_thread()
        self.name: str = self.thread.name
        self.is_pooled: bool = find_pool_job() is not None
        self.is_split: bool = False
        """Whether callers on this thread have been given identities of their own."""


def find_pool_job() -> object:
    """Return the stack frame of the `ThreadPoolExecutor` job that this thread runs, or None."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != "concurrent.futures.thread":
        frame = frame.f_back
    return frame


class TaskAndThreadNames:
    """The registry of unique names for one client's tasks and threads."""

    def __init__(self) -> None:
        # Works like a `WeakKeyDictionary`, without its Python-level call per lookup.
        self._names: dict[weakref.ref[object], tuple[int, str, str | None]] = {}
        self._numbers = itertools.count(1)

    def context_name_of(self, holder: object, note: str | None, keeps_name: bool) -> str:
        """Return the context name of a task or thread. With `keeps_name`, that is its last name, whatever the `note`."""
        known = self._names.get(weakref.ref(holder))
        if known is not None and (keeps_name or known[2] == note):
            return known[1]
        number = next(self._numbers) if known is None else known[0]
        shown = _format_name(holder, number, note)
        self._names[weakref.ref(holder, self._names.pop)] = (number, shown, note)
        return shown

    def build_unused_name(self, holder: object, note: str | None) -> str:
        """Return a name for one request of a task or thread, which the cluster cannot connect with its other requests."""
        return _format_name(holder, next(self._numbers), note)


def _format_name(holder: object, number: int, note: str | None) -> str:
    kind = "task" if isinstance(holder, asyncio.Task) else "thread"
    name = f"{kind} {number}"
    return name if note is None else f"{note} ({name})"


def check_context_label(note: str | None) -> str | None:
    """Return the user's `context` label, or raise `TypeError` if it is not text, and `ValueError` if it is too long."""
    if note is None:
        return None
    given: object = note
    if not hasattr(given, "encode"):  # not `isinstance`, which would refuse a lazy string
        remedy = "context.decode()" if isinstance(given, bytes | bytearray) else "str(context)"
        raise TypeError(f"context must be text, not {type(note).__name__}: write {remedy}")
    if len(note.encode(errors="surrogatepass")) > CONTEXT_LABEL_BYTES_MAX:
        raise ValueError(f"context is too long; use at most {CONTEXT_LABEL_BYTES_MAX} bytes")
    return note
