"""The asynchronous client: `connect`, and the locks of `AsyncClient`.

Rules:
* Nothing is sent before the first call. The first acquire opens the session, so a client that only reads opens none.
* A lock belongs to the task that called `acquire_lock`, even if another task awaits the call (as in `asyncio.wait_for`).
* After a fork the child starts anew: another session, and no connection or hold of the parent's.
Its parts: `options.py` has the options of a lock, `acquiring.py` one acquire, `lock.py` the block, `cluster_calls.py` the calls
that concern no lock of this client, `sessions/` leases and renewal. The blocking client, in `blocking/`, runs this one on a thread.
"""

from __future__ import annotations

import asyncio
import inspect
import weakref
from functools import partial, wraps
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Unpack, cast, overload

from holdfast.acquiring import Acquirer
from holdfast.async_grant import new_grant
from holdfast.cluster_calls import ClusterCalls
from holdfast.connection.attempts import LateTransport, Steering
from holdfast.connection.http import Encoding, Endpoints, HttpTransport
from holdfast.connection.requester import Requester
from holdfast.connection.stream_transport import StreamTransport
from holdfast.decorator import OnHeld, P, R, function_name, locked_async, report_doubt, wait_of
from holdfast.election import Election
from holdfast.errors import NotAcquired
from holdfast.exits import is_failure
from holdfast.keys import keys_of
from holdfast.late_writes import LateWrites
from holdfast.lock import Lock
from holdfast.once import OnceFunction, OnceKeywords, check_usage
from holdfast.options import (
    DEFAULTS,
    HoldKeywords,
    LockKeywords,
    LockOptions,
    hooks_of,
    lock_options,
    shows_options,
)
from holdfast.runtime import forks
from holdfast.runtime.contexts import Contexts, ThreadHolder
from holdfast.runtime.event_loop import ClientLoop
from holdfast.sessions.caller_requests import Asked, ask
from holdfast.sessions.holds import Holds, report_nothing_released
from holdfast.sessions.pool import Sessions
from holdfast.settings import TIMEOUT_SECONDS, TTL_SECONDS, Ports, Settings, settings_of
from holdfast.stores.address import open_store

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from types import TracebackType

    from holdfast.async_grant import AsyncGrant, SharedGrant
    from holdfast.connection.attempts import Transport
    from holdfast.fencing import Stale
    from holdfast.grant import Grant
    from holdfast.sessions.session import Session

__all__ = [
    "TIMEOUT_SECONDS",
    "TTL_SECONDS",
    "AsyncClient",
    "Ports",
    "Settings",
    "connect",
    "settings_of",
]


def connect(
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
) -> AsyncClient:
    """A client for `async with`. Does no I/O. Raises `ValueError` for an unusable argument.

    `endpoints`: every node, `"http://a:7601,http://b:7602"` or a sequence; or the address of another store: `"memory://"`,
    `"sqlite:///locks.db"`, `"postgresql+psycopg://host/name"`, `"redis://host:6379/0"`.
    `ttl`: seconds until the locks of a crashed client are released.
    `owner`: the name that others see as the holder.
    `timeout`: seconds for which one call retries without a definite response (in addition to `wait`).
    `encoding`: of requests, `"json"` or `"msgpack"`.
    `stream`: False sends every call to a cluster as a separate HTTP request.
    `token`: sent as a bearer token.
    `tls`: the context for `https://` endpoints (see `holdfast.tls_context`); None: the defaults of this machine.
    `require`: what the store must guarantee, such as `"fencing=global"` (see `holdfast capabilities`); otherwise `Unsuitable` is
    raised.
    `on_at_risk(grant, seconds_left)`: called on the event loop when renewal keeps failing and the lock will be lost in
    `seconds_left`.
    `on_lost(grant)`: called on the event loop when a lock is lost.
    `on_renewed(seconds_left)`: called after each renewal with what was left of the lease, for metrics
    (`holdfast.contrib.prometheus`).
    """
    return AsyncClient(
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
            hooks=hooks_of(on_at_risk, on_lost),
            on_renewed=on_renewed,
        )
    )


class AsyncClient(ClusterCalls):
    """The client of one event loop. Made by `connect`. Any number of tasks may use it at the same time."""

    def __init__(
        self,
        settings: Settings,
        ports: Ports | None = None,
        *,
        make_grant: Callable[[], Grant] = new_grant,
    ) -> None:
        """`make_grant`: makes another kind of exclusive grant, for the blocking client."""
        self._settings = settings
        self._given_ports = ports
        self._ports = ports or Ports()
        self._clock = self._ports.clock
        self._is_closed = False
        self._make_grant = make_grant
        self._outside = ThreadHolder()  # the holder for calls from outside of any task
        self._start(self._ports.transport or _transport(settings, self._ports))
        forks.on_fork(self)

    def _start(self, transport: Transport) -> None:
        """Make everything that belongs to one process."""
        settings, ports = self._settings, self._ports
        endpoints = Endpoints(settings.endpoints, ports.draw)
        self._requester = Requester(transport, endpoints, ports.clock, ports.draw)
        if isinstance(transport, Steering):
            transport.steer(endpoints)
        self._holds = Holds()
        self._sessions = Sessions(
            self._requester,
            self._holds,
            ttl=settings.ttl,
            owner=settings.owner,
            patience=settings.timeout,
            new_session_id=ports.new_session_id,
            on_renewed=settings.on_renewed,
        )
        make_transport = None if ports.transport else partial(_transport, settings, ports)
        self._loop = ClientLoop(self._requester, self._sessions, self._holds, make_transport)
        self._acquirer = Acquirer(
            settings, self._requester, self._sessions, self._holds, Contexts(), self._make_grant
        )
        # For `Lock` and the blocking client. `holder`: a task, or the object that stands for a thread.
        self._acquire = self._acquirer.acquire
        self._task = self._loop.arrive
        self._late_writes = LateWrites(self._requester, self._sessions)
        # If the client is dropped without `aclose`, its locks must not be renewed for ever.
        self._finalizer = weakref.finalize(self, self._sessions.abandon)
        self._finalizer.atexit = False

    @property
    def _transport(self) -> Transport:
        """The transport for the present event loop."""
        return self._requester.transport

    def _forked(self) -> None:
        """In the child of a fork: start anew, and leave the parent's objects as they are."""
        if self._is_closed:
            return
        self._finalizer.detach()
        forks.keep_for_ever(self._sessions, self._loop)
        # Opened at the first use: stores have fork handlers too, which may run after this one.
        settings, ports = self._settings, self._ports
        transport = ports.transport or LateTransport(partial(_transport, settings, ports))
        self._start(transport)

    # -- locks

    @overload
    def lock(
        self,
        keys: str | Sequence[str],
        *,
        mode: Literal["exclusive"] = "exclusive",
        **keywords: Unpack[HoldKeywords],
    ) -> Lock[AsyncGrant]: ...

    @overload
    def lock(
        self,
        keys: str | Sequence[str],
        *,
        mode: Literal["shared"],
        limit: int | None = None,
        **keywords: Unpack[HoldKeywords],
    ) -> Lock[SharedGrant]: ...

    @shows_options
    def lock(self, keys: str | Sequence[str], **keywords: Unpack[LockKeywords]) -> Lock[Any]:
        """A lock for `async with ... as grant`. Nothing is sent before the block is entered.

        `keys`: one key, or several that are granted all or none under one token.

        Entering the block raises `NotAcquired` (or its subclasses `AlreadyDone`, `InDoubt`, `KeyClosed`, `Deadlock`),
        `Unreachable`, `UnknownOutcome` and other errors of `holdfast`. If the lock is lost, the body is cancelled and leaving the
        block raises `LockLost`. Raises `ValueError` for an unusable option.
        """
        options = lock_options(keywords) if keywords else DEFAULTS
        return Lock(self, (keys,) if type(keys) is str else keys_of(keys), options)

    def _lock(self, keys: str | Sequence[str], keywords: LockKeywords) -> Lock[Any]:
        return Lock(self, keys_of(keys), lock_options(keywords))

    def shared(
        self, keys: str | Sequence[str], **keywords: Unpack[HoldKeywords]
    ) -> Lock[SharedGrant]:
        """A shared lock, for readers: any number of them at the same time, and no exclusive holder meanwhile. A reader that comes
        after a waiting writer waits behind it. Readers that hold the lock together have the same `fence`. The options are those
        of `lock`."""
        return self._lock(keys, {**keywords, "mode": "shared", "limit": None})

    def semaphore(
        self, key: str, limit: int, **keywords: Unpack[HoldKeywords]
    ) -> Lock[SharedGrant]:
        """One of `limit` permits of `key`. While the key is in use, a request with another limit is refused (`Refused`, code
        `conflict`). There is no fence: `grant.fence` is None. The options are those of `lock`."""
        return self._lock(key, {**keywords, "mode": "shared", "limit": limit})

    def election(self, name: str) -> Election:
        """An election under the key `name`: `campaign` to lead, `observe` to follow who leads."""
        return Election(self, name)

    @overload
    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["raise", "wait"] = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]: ...

    @overload
    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["skip"],
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R | None]]]: ...

    def locked(
        self,
        templates: str | Sequence[str],
        *,
        on_held: OnHeld = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, Any]]]:
        """A decorator: `@hf.locked("customer:{customer_id}:collect")` runs an `async def` under a lock for each call.

        `templates`: one or several keys with `{argument}` or `{argument.attribute}` in them, rendered by `str()`.
        `on_held`: what to do if the lock is not acquired: `raise` NotAcquired, `skip` the call and return None, or `wait` as long
        as it takes. The other keywords are the options of `lock`. In the function `holdfast.current_grant()` returns the grant.

        Raises `ValueError` or `TypeError` at decoration for an unusable template, option or function, and `ValueError` at a call
        whose arguments make no valid key.
        """
        keywords["wait"] = wait_of(on_held, keywords.get("wait", 0.0))
        self._lock("-", keywords)  # raises for an unusable option at decoration

        def decorate(
            function: Callable[P, Awaitable[R]],
        ) -> Callable[P, Coroutine[Any, Any, Any]]:
            return locked_async(
                function, templates, lambda keys: self._lock(keys, keywords), on_held
            )

        return decorate

    def once(
        self, key: str, **keywords: Unpack[OnceKeywords]
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
        """Decorate an `async def` so that it takes effect once for each key. Duplicate calls return the stored result.

        If a call ends without a result, the key is in doubt: the next call runs `recover`, or raises `InDoubt`. A call may also
        raise `PayloadMismatch`, `ResultNotStorable`, `ResultNotReadable` and the errors of `lock`. In the body and in `recover`,
        `holdfast.current_grant()` has the `fence` and an `idempotency_key` for the provider.

        Args:
            key: A template such as `"payments/{payment}/collect"`, filled from the arguments.
            **keywords: The options below, and `ttl`, `max_hold`, `progress_within`, `context`, `on_at_risk`, `on_lost` of `lock`.
                `retain`: seconds to keep the result; the default and maximum is 30 days.
                `lock`: templates of further keys to hold meanwhile. They are never completed or left in doubt.
                `recover`: called with the same arguments after a failed attempt. It returns the result, or `holdfast.NOT_DONE`
                to run the body again.
                `no_effect`: exception classes that prove that the body changed nothing, so the next call may run it.
                `payload`: the arguments that must match between duplicates; the default is all but `self` and `cls`.
                `wait`: seconds to wait for a concurrent call; the default is 30, and None is unlimited.

        Returns:
            The decorator, which keeps the signature of the function.

        Raises:
            Unsuitable: The store is Redis.
            TypeError: The function or an option has the wrong type.
            ValueError: A template or an option is invalid.
        """
        check_usage(self._settings, key)

        def decorate(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
            if not inspect.iscoroutinefunction(function):
                raise TypeError(
                    f"{function_name(function)} is not an `async def`; use a client from holdfast.connect_sync"
                )
            call = OnceFunction(function, key, **keywords).call_async

            @wraps(function)
            async def run(*args: P.args, **kwargs: P.kwargs) -> R:
                result: R = await call(self, args, kwargs)
                return result

            return run

        return decorate

    def acquire_lock(
        self, key: str, wait: float | None = 0.0, *, max_hold: float | None = None
    ) -> Coroutine[Any, Any, bool]:
        """Acquire `key` without a block. True: the caller has the lock. False: another task or client holds it, this task already
        holds it, or it was not free within `wait` seconds.

        The lock is renewed until `release_lock` is called, for at most `max_hold` seconds if given. Raises `UnknownOutcome` if the
        outcome cannot be determined (the request is withdrawn in the background), `Unreachable`, and other errors of `holdfast`.
        """
        asked = ask(self._holds.client, key)
        return self._acquire_plain(key, wait, max_hold, self._caller(), asked)

    def release_lock(self, key: str | Grant, *, failed: bool = False) -> Coroutine[Any, Any, bool]:
        """Release a lock that was acquired by `acquire_lock`. Any task may do it, by the key or by the grant.

        A task that called `acquire_lock` for this key releases only its own lock, so a `finally` after a failed acquire does not
        release the lock of another task. Never raises: returns False if there is nothing to release (a warning in the log says
        why), or if the cluster has not acknowledged the release yet (it is repeated in the background).

        `failed`: record a failed hold and keep its checkpoint, as a block does that is left by an exception.
        """
        found = self._holds.to_release(key, self._caller())
        if failed and not isinstance(found, str):
            found.mark_failed()
        if isinstance(found, str) or not self._loop.is_settled():
            return self._release_found(key, found)
        return self._release(found)  # the usual case, without a further coroutine

    def grant_of(self, key: str) -> AsyncGrant | None:
        """The caller's grant from `acquire_lock`, for its fence; None if it does not have the lock. Pass the grant itself to other
        tasks: there the same key may belong to the grant of another task."""
        return cast("AsyncGrant | None", self._holds.plain(key, self._caller()))

    def report_late_write(self, stale: Stale) -> None:
        """Tell the cluster that a resource has refused a late write, so that the console, `history` and `explain` show it. Made
        for `on_refused` of guards and ledgers: any thread may call it; it returns at once and never raises. What does not arrive
        is not repeated, and other stores than a cluster ignore it. Needs the right to acquire the key."""
        self._loop.tell(self._late_writes.tell, stale)

    # -- closing

    def __reduce__(
        self,
    ) -> tuple[type[AsyncClient], tuple[Settings, Ports | None]]:
        """Pickled as its settings. In another process it becomes a separate client without the holds of this one."""
        self._check_open()
        return type(self), (self._settings, self._given_ports)

    def __enter__(self) -> NoReturn:
        raise TypeError(
            "this client is asynchronous: write `async with`, or take holdfast.connect_sync"
        )

    def __exit__(self, *_: object) -> None:
        """Never called; Python looks for it first."""

    async def __aenter__(self) -> AsyncClient:
        self._check_open()
        self._loop.entered = asyncio.get_running_loop()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._sessions.has_failed = is_failure(exc)
        await self.aclose()

    async def aclose(self) -> None:
        """Close the session. Locks that are still held are released, and count as lost. Waits at most 3 s for the cluster and 3 s
        for callbacks. May be called twice. A cancellation does not stop the closing."""
        if not self._is_closed:
            self._loop.settle()
        self._is_closed = True
        self._finalizer.detach()
        await self._sessions.aclose()

    # -- used by `Lock` and by the blocking client

    def _release(self, grant: Grant) -> Coroutine[Any, Any, bool]:
        session: Session = grant._session
        return session.release(grant, self._holds)

    def _release_unused(self, grant: Grant) -> Coroutine[Any, Any, bool]:
        """Release a grant that never reached its caller."""
        if grant._entries == 1:
            grant._outcome = "unused"
        return self._release(grant)

    async def _acquire_plain(
        self,
        key: str,
        wait: float | None,
        max_hold: float | None,
        holder: object,
        asked: Asked,
    ) -> bool:
        options = DEFAULTS
        if wait != 0.0 or max_hold is not None:
            options = LockOptions(wait=wait, max_hold=max_hold)
        self._loop.settle()
        try:
            grant = await self._acquire(keys_of(key), options, holder)
        except NotAcquired as error:
            report_doubt(error)
            return False
        self._holds.mark_plain(grant)
        asked.token = grant.token
        return True

    async def _release_plain(self, key: str, holder: object) -> bool:
        grant = self._holds.plain(key, holder)
        return grant is not None and await self._release_unused(grant)

    async def _release_found(self, key: str | Grant, found: Grant | str) -> bool:
        if isinstance(found, str):
            report_nothing_released(key, found)
            return False
        self._loop.settle()
        return await self._release(found)

    def _caller(self) -> object:
        """The holder for `acquire_lock`: the present task, or one object for all calls from outside of any task
        (`loop.run_until_complete(hf.acquire_lock("k"))`)."""
        try:
            return self._loop.task() or self._outside
        except RuntimeError:  # no event loop runs here
            return self._outside

    def __repr__(self) -> str:
        # Endpoints may carry credentials, and keys personal data: neither is shown.
        state = "closed" if self._is_closed else f"sessions={len(self._sessions)}"
        count = len(self._settings.endpoints)
        return f"<AsyncClient endpoints={count} {state} held={len(self._holds)}>"


def _transport(settings: Settings, ports: Ports) -> Transport:
    if settings.store is not None:
        return open_store(settings.store, ports.clock, ports.draw)
    plain = HttpTransport(
        clock=ports.clock, encoding=settings.encoding, token=settings.token, tls=settings.tls
    )
    return StreamTransport(plain, ports.clock) if settings.stream else plain
