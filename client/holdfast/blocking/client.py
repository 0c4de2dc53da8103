"""The blocking client: `connect_sync`, and the locks of `Client`.

Rules:
* Any number of threads may use one client. A lock belongs to the thread that acquired it.
* After a fork the same object is a new client in the child: another session, and no thread, connection or hold of the parent's.
* An interrupted wait (KeyboardInterrupt) releases the lock if it was acquired.
"""

from __future__ import annotations

import functools
import inspect
import logging
import threading
import weakref
from typing import TYPE_CHECKING, Any, Literal, Unpack, cast, overload

from holdfast.blocking.callbacks import OnAThread, on_a_thread
from holdfast.blocking.cluster_calls import BlockingClusterCalls
from holdfast.blocking.election import BlockingElection
from holdfast.blocking.lock import BlockingLock
from holdfast.blocking.loop_thread import LoopThread
from holdfast.decorator import OnHeld, P, R, function_name, locked_blocking, wait_of
from holdfast.errors import ClientClosed, HoldfastError
from holdfast.exits import is_failure
from holdfast.keys import keys_of
from holdfast.once import OnceFunction, OnceKeywords, check_usage
from holdfast.options import HoldKeywords, LockKeywords, hooks_of, lock_options, shows_options
from holdfast.runtime import forks
from holdfast.runtime.contexts import ThreadHolder
from holdfast.sessions.caller_requests import ask
from holdfast.sessions.holds import NOT_HELD, NOT_OF_A_CHILD, report_nothing_released
from holdfast.settings import TIMEOUT_SECONDS, TTL_SECONDS, Ports, Settings, settings_of

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Sequence
    from types import TracebackType

    from holdfast.async_grant import SharedGrant
    from holdfast.blocking.grant import BlockingGrant
    from holdfast.connection.http import Encoding
    from holdfast.fencing import Stale
    from holdfast.grant import Grant
    from holdfast.options import LockOptions

log: logging.Logger = logging.getLogger("holdfast")


def connect_sync(
    endpoints: str | Sequence[str],
    *,
    ttl: float = TTL_SECONDS,
    owner: str | None = None,
    timeout: float = TIMEOUT_SECONDS,
    encoding: Encoding = "json",
    stream: bool = True,
    token: str | None = None,
    tls: ssl.SSLContext | None = None,
    require: str | Sequence[str] = (),
    on_at_risk: Callable[[Grant, float], object] | None = None,
    on_lost: Callable[[Grant], object] | None = None,
    on_renewed: Callable[[float], object] | None = None,
) -> Client:
    """A client for `with`. The arguments are those of `connect`. Each callback runs on a thread of its own."""
    return Client(
        settings_of(
            endpoints,
            ttl=ttl,
            owner=owner,
            timeout=timeout,
            encoding=encoding,
            stream=stream,
            token=token,
            tls=tls,
            require=require,
            hooks=hooks_of(on_a_thread(on_at_risk), on_a_thread(on_lost)),
            on_renewed=on_a_thread(on_renewed),
        )
    )


class Client(BlockingClusterCalls):
    """The blocking client. Made by `connect_sync`. Any number of threads may use it, also after a fork."""

    def __init__(self, settings: Settings, ports: Callable[[], Ports] = Ports) -> None:
        """`ports`: called once in each process that uses the client."""
        self._settings = settings
        self._ports = ports
        self._is_closed = False
        self._is_child = False
        self._thread: LoopThread | None = None
        self._starting = (
            threading.RLock()
        )  # reentrant: a signal handler may need it while it is held
        self._local = threading.local()
        forks.on_fork(self)

    @overload
    def lock(
        self,
        keys: str | Sequence[str],
        *,
        mode: Literal["exclusive"] = "exclusive",
        **keywords: Unpack[HoldKeywords],
    ) -> BlockingLock[BlockingGrant]: ...

    @overload
    def lock(
        self,
        keys: str | Sequence[str],
        *,
        mode: Literal["shared"],
        limit: int | None = None,
        **keywords: Unpack[HoldKeywords],
    ) -> BlockingLock[SharedGrant]: ...

    @shows_options
    def lock(
        self, keys: str | Sequence[str], **keywords: Unpack[LockKeywords]
    ) -> BlockingLock[Any]:
        """A lock for `with ... as grant`. `keys`, and what entering the block raises: see `AsyncClient.lock`."""
        return self._lock(keys, keywords)

    def _lock(self, keys: str | Sequence[str], keywords: LockKeywords) -> BlockingLock[Any]:
        return BlockingLock(self, keys_of(keys), lock_options(keywords, run=OnAThread))

    def _lock_with(
        self, keys: tuple[str, ...], options: LockOptions
    ) -> BlockingLock[BlockingGrant]:
        return BlockingLock(self, keys, options)

    def shared(
        self, keys: str | Sequence[str], **keywords: Unpack[HoldKeywords]
    ) -> BlockingLock[SharedGrant]:
        """See `AsyncClient.shared`."""
        return self._lock(keys, {**keywords, "mode": "shared", "limit": None})

    def semaphore(
        self, key: str, limit: int, **keywords: Unpack[HoldKeywords]
    ) -> BlockingLock[SharedGrant]:
        """See `AsyncClient.semaphore`."""
        return self._lock(key, {**keywords, "mode": "shared", "limit": limit})

    def election(self, name: str) -> BlockingElection:
        """See `AsyncClient.election`."""
        return BlockingElection(self, name)

    @overload
    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["raise", "wait"] = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, R]]: ...

    @overload
    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["skip"],
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, R | None]]: ...

    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: OnHeld = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, Any]]:
        """A decorator for plain functions; see `AsyncClient.locked`."""
        keywords["wait"] = wait_of(on_held, keywords.get("wait", 0.0))
        self._lock("-", keywords)  # raises for an unusable option at decoration

        def decorate(function: Callable[P, R]) -> Callable[P, Any]:
            return locked_blocking(
                function, templates, lambda keys: self._lock(keys, keywords), on_held
            )

        return decorate

    def once(
        self, key: str, **keywords: Unpack[OnceKeywords]
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Decorate a blocking function so that it takes effect once for each key. See `AsyncClient.once`."""
        check_usage(self._settings, key)

        def decorate(function: Callable[P, R]) -> Callable[P, R]:
            if inspect.iscoroutinefunction(function):
                raise TypeError(
                    f"{function_name(function)} is an `async def`; use a client from holdfast.connect"
                )
            call = OnceFunction(function, key, **keywords).call

            @functools.wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> R:
                result: R = call(self, args, kwargs)
                return result

            return run

        return decorate

    def acquire_lock(
        self, key: str, wait: float | None = 0.0, *, max_hold: float | None = None
    ) -> bool:
        """Acquire `key` for the calling thread. True: it has the lock. See `AsyncClient.acquire_lock`."""
        thread = self._running()
        holder = self._holder()
        asked = ask(thread.client._holds.client, key)
        return thread.run(
            thread.client._acquire_plain(key, wait, max_hold, holder, asked),
            give_back=lambda got: thread.client._release_plain(key, holder) if got else None,
        )

    def release_lock(self, key: str | Grant, *, failed: bool = False) -> bool:
        """Release a lock that was acquired by `acquire_lock`. Any thread may do it, and a signal handler. See
        `AsyncClient.release_lock`."""
        thread = self._here()
        if thread is None:
            found: Grant | str = NOT_HELD if not self._is_child else NOT_OF_A_CHILD
        else:
            found = thread.client._holds.to_release(key, self._holder())
        if thread is None or isinstance(found, str):
            report_nothing_released(key, str(found))
            return False
        if failed:
            found.mark_failed()
        try:
            return thread.run(thread.client._release(found))
        except HoldfastError as error:
            log.warning("release: %s", error)
            return False

    def grant_of(self, key: str) -> BlockingGrant | None:
        """The calling thread's grant from `acquire_lock`; None if it does not have the lock. See `AsyncClient.grant_of`."""
        thread = self._here()
        if thread is None:
            return None
        return cast("BlockingGrant | None", thread.client._holds.plain(key, self._holder()))

    def report_late_write(self, stale: Stale) -> None:
        """See `AsyncClient.report_late_write`."""
        try:
            thread = self._running()
        except ClientClosed:
            log.debug("a refused late write was not reported: the client was closed")
            return
        thread.tell(thread.client._late_writes.tell, stale)

    def _here(self) -> LoopThread | None:
        """The thread of this process, if it runs."""
        thread = self._thread
        return None if self._is_closed or thread is None or not thread.is_ours else thread

    def __reduce__(self) -> tuple[type[Client], tuple[Settings, Callable[[], Ports]]]:
        """Pickled as its settings. In another process it becomes a separate client without the holds of this one."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        return type(self), (self._settings, self._ports)

    def __enter__(self) -> Client:
        if self._is_closed:
            raise ClientClosed("the client was closed")
        return self

    def __exit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if (thread := self._here()) is not None:
            thread.client._sessions.has_failed = is_failure(exc)
        self.close()

    def close(self) -> None:
        """Close the session, which releases all locks, and end the thread. May be called twice. The locks of other threads that
        still run expire instead, because these threads cannot be stopped."""
        self._is_closed = True
        with self._starting:
            thread, self._thread = self._thread, None
        if thread is not None:
            thread.stop()

    def __repr__(self) -> str:
        # Endpoints may carry credentials, and keys personal data: neither is shown.
        thread = self._thread
        if self._is_closed or thread is None or not thread.is_ours:
            state = "closed" if self._is_closed else "idle"
            return f"<Client endpoints={len(self._settings.endpoints)} {state}>"
        return f"<Client of {thread.client!r}>"

    def _running(self) -> LoopThread:
        """The thread of this process, started on first use."""
        thread = self._thread
        if thread is not None and thread.is_ours and not self._is_closed:
            return thread
        with self._starting:
            if self._here() is None and not self._is_closed:
                thread = LoopThread(self._settings, self._ports())
                # If the client is dropped without `close`, its locks must not be renewed for ever.
                weakref.finalize(self, thread.begin_stop).atexit = False
                # A signal handler may have started a thread or closed the client in the meantime.
                if self._here() is None and not self._is_closed:
                    self._thread = thread
                else:
                    thread.begin_stop()
            running = self._here()
            if running is None:
                raise ClientClosed("the client was closed")
            return running

    def _holder(self) -> object:
        """The object that stands for the calling thread."""
        holder: object = getattr(self._local, "holder", None)
        if holder is None:
            holder = self._local.holder = ThreadHolder()
            # Only the thread refers to it, so it is collected when the thread ends.
            self._local.life = life = _Life()
            weakref.finalize(life, _thread_ended, weakref.ref(self), holder).atexit = False
        return holder

    def _forked(self) -> None:
        """In the child of a fork: drop everything of the parent. A thread of the parent may hold the old lock."""
        self._is_child = True
        if self._thread is not None:
            forks.keep_for_ever(self._thread)
        self._thread = None
        self._starting = threading.RLock()
        self._local = threading.local()


class _Life:
    """Collected when its thread ends."""


def _thread_ended(client_ref: weakref.ref[Client], holder: object) -> None:
    client = client_ref()
    thread = None if client is None else client._thread
    if thread is not None and thread.is_ours:
        thread.tell(thread.client._holds.report_forgotten, holder)
