"""Blocking iteration over lock events.

Invariant: a watch that is open during a fork belongs to the parent. The child neither uses it (`ClientClosed`) nor closes it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from holdfast.api.blocking.iterating import SerialCalls
from holdfast.locks.watch import Watch
from holdfast.runtime import forks
from holdfast.runtime.docstrings import share_docstring

if TYPE_CHECKING:
    from holdfast.api.blocking.loop_thread import LoopThread
    from holdfast.locks.watch import Event


@share_docstring(Watch)
class BlockingWatch:
    """An iterator of lock events, created by `Client.watch`. Only one thread may read at a time."""

    def __init__(
        self, core: LoopThread, watch: Watch, timeout: float | None, *, client: object = None
    ) -> None:
        self._client = client  # its garbage collection would stop the thread
        self._thread = core
        self._calls = SerialCalls(core)
        self._watch = watch
        self._timeout = timeout
        forks.register_for_fork_reset(self)

    def _reset_after_fork(self) -> None:
        """Keep a forked child from garbage-collecting, and so closing, the parent's connection."""
        forks.prevent_garbage_collection(self._watch)

    @property
    @share_docstring(Watch.revision)
    def revision(self) -> int | None:
        """The revision up to which all events were delivered, or None if the watch has not started."""
        return self._watch.revision

    def __iter__(self) -> BlockingWatch:
        return self

    def __next__(self) -> Event:
        if not self._calls.run(self._watch._wait_for_event, self._timeout):  # noqa: SLF001 - both APIs drive one watch
            raise StopIteration
        return self._watch._take_event()  # noqa: SLF001 - both APIs drive one watch

    def __enter__(self) -> BlockingWatch:
        self._calls.run(self._watch.begin)
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @share_docstring(Watch.close)
    def close(self) -> None:
        """Stop the watch and free its connection."""
        if self._thread.is_in_this_process and not self._thread.is_stopped:
            self._thread.run_coroutine(self._close())
        self._client = None

    async def _close(self) -> None:
        self._watch.close()
