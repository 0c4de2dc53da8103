"""The blocking client and its factory, `connect_sync`.

Invariants:
* Any number of threads and tasks may use one client. A lock belongs to the task that acquired it, or else to the thread.
* In a forked child, the client starts afresh: it shares no session, thread, connection or held lock with the parent.
* An interrupted wait (KeyboardInterrupt) releases the lock if it was acquired.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import inspect
import threading
import weakref
from typing import TYPE_CHECKING, Any, Literal, Unpack, cast, overload

from holdfast.api.asynchronous import AsyncClient, connect
from holdfast.api.blocking.callbacks import ThreadedCallback, wrap_threaded_callback
from holdfast.api.blocking.calling_task import (
    acts_for_task,
    find_blocking_call_site,
    find_blocking_origin,
    find_calling_task,
)
from holdfast.api.blocking.cluster_calls import BlockingClusterCalls
from holdfast.api.blocking.flows import run_flow
from holdfast.api.blocking.lock import BlockingLock
from holdfast.api.blocking.loop_thread import LoopThread, start_loop_thread
from holdfast.errors import ClientClosed, NotAcquired
from holdfast.locks import framework_hooks
from holdfast.locks.acquiring.decorator import (
    LockedFunction,
    OnHeld,
    lock_context_manager,
    locked_options,
    parse_locked_templates,
    warn_if_in_doubt,
)
from holdfast.locks.acquiring.flows import Call
from holdfast.locks.acquiring.transaction_waits import EndlessWait
from holdfast.locks.options import (
    DEFAULTS,
    HoldKeywords,
    LockKeywords,
    LockOptions,
    build_hooks,
    document_lock_options,
    lock_options,
    manual_lock_options,
    semaphore_keywords,
    shared_keywords,
)
from holdfast.locks.sessions import by_key, holds
from holdfast.locks.settings import (
    TIMEOUT_SECONDS,
    TTL_SECONDS,
    Omitted,
    Ports,
    Settings,
    settings_of,
)
from holdfast.protocol.key_validation import to_key_tuple
from holdfast.runtime import forks
from holdfast.runtime.background import find_running_task
from holdfast.runtime.blocks import GuardedBlock
from holdfast.runtime.boot_clock import boot_seconds
from holdfast.runtime.contexts import ThreadHolderIdentity
from holdfast.runtime.docstrings import share_docstring
from holdfast.runtime.durations import Duration
from holdfast.runtime.exits import is_work_failure
from holdfast.runtime.functions import (
    find_context_manager_kind,
    find_wrapped_context_manager_kind,
    function_name,
    is_coroutine_or_generator,
)
from holdfast.runtime.logs import log
from holdfast.runtime.mistakes import LockDecorator
from holdfast.runtime.threads import new_caller_local
from holdfast.stores.store_address import SqlEngine, SqlUrl

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Sequence
    from contextlib import AbstractContextManager

    from holdfast.api.blocking.election import BlockingElection
    from holdfast.api.blocking.grant import BlockingGrant
    from holdfast.fencing import Stale
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.async_grant import SharedGrant
    from holdfast.locks.grant import Grant
    from holdfast.once import NotDone, OnceFunction, OnceKeywords
    from holdfast.once.reconcile import ReconcileKeywords
    from holdfast.payments.function import PaymentKeywords
    from holdfast.payments.outcomes import Outcome, Unknown
    from holdfast.results.reconciliation import Reconciliation
    from holdfast.stores.connection.transport import Encoding


@share_docstring(connect)
def connect_sync(
    endpoints: str | Sequence[str] | SqlUrl | SqlEngine | Omitted = Omitted.FROM_ENVIRONMENT,
    *,
    ttl: Duration = TTL_SECONDS,
    owner: str | None = None,
    timeout: Duration = TIMEOUT_SECONDS,
    encoding: Encoding = "json",
    stream: bool = True,
    token: str | None = None,
    tls: ssl.SSLContext | None = None,
    require: str | Sequence[str] = (),
    on_at_risk: Callable[[Grant, float], object] | None = None,
    on_lost: Callable[[Grant], object] | None = None,
    on_renewed: Callable[[float], object] | None = None,
) -> Client:
    """Create a blocking client for use with `with`. No connection is opened yet.

    Any number of threads may share the client. Callbacks run on worker threads, so they may block and use the client.
    Keep them short, because the blocking clients of a process share 32 such threads.
    """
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
            hooks=build_hooks(wrap_threaded_callback(on_at_risk), wrap_threaded_callback(on_lost)),
            on_renewed=wrap_threaded_callback(on_renewed),
        )
    )


class Client(BlockingClusterCalls, GuardedBlock["LoopThread"]):
    """A thread-safe, fork-safe blocking lock client. Create one with `connect_sync`."""

    def __init__(self, settings: Settings, ports: Callable[[], Ports] = Ports) -> None:
        """Create a client. `ports` builds its clock and transport, once in each process that uses it."""
        self._settings = settings
        self._ports = ports
        self._is_closed = False
        self._is_child = False
        self._thread: LoopThread | None = None
        self._cancel_finalizer: Callable[[], object] = lambda: None
        # Reentrant: a signal handler may need it while it is held.
        self._starting = threading.RLock()
        self._local = threading.local()
        forks.register_for_fork_reset(self)
        framework_hooks.start_watching()
        if settings.store is None:  # now, because the first call may come from a signal handler
            importlib.import_module("holdfast.stores.connection.stream.stream_transport")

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

    @document_lock_options
    @share_docstring(AsyncClient.lock)
    def lock(
        self, keys: str | Sequence[str], **keywords: Unpack[LockKeywords]
    ) -> BlockingLock[Any]:
        """Create a lock for `with ... as grant`. Nothing is sent until the block is entered.

        A thread cannot be cancelled, so the block keeps running if the lock is lost. Check `grant.remaining()` or pass `on_lost`.
        """
        if type(keys) is str and not keywords:
            return BlockingLock(self, (keys,), DEFAULTS)
        options = lock_options(keywords, run=ThreadedCallback)
        if options.transaction is None:
            return BlockingLock(self, to_key_tuple(keys), options)
        return self._build_lock(to_key_tuple(keys), options)

    def _create_lock(self, keys: str | Sequence[str], keywords: LockKeywords) -> BlockingLock[Any]:
        return self._build_lock(to_key_tuple(keys), lock_options(keywords, run=ThreadedCallback))

    def _build_lock(self, keys: tuple[str, ...], options: LockOptions) -> BlockingLock[Any]:
        if not options.has_transaction:
            return BlockingLock(self, keys, options)
        from holdfast.api.blocking.transaction_lock import BlockingTransactionLock

        return BlockingTransactionLock(self, keys, options)

    def _declare_locked(
        self, function: Callable[..., object], templates: str | Sequence[str], options: LockOptions
    ) -> LockedFunction:
        keys_for = parse_locked_templates(function, templates)
        if not options.has_transaction:
            return LockedFunction(keys_for, options)
        from holdfast.locks.transactions.locks import TransactionFunction

        return TransactionFunction(self, function, keys_for, options, is_async=False)

    def _find_hold_registry(self) -> holds.HoldRegistry:
        return self._ensure_loop_thread().core.holds

    @share_docstring(AsyncClient.shared)
    def shared(
        self, keys: str | Sequence[str], **keywords: Unpack[HoldKeywords]
    ) -> BlockingLock[SharedGrant]:
        """Create a shared (read) lock, which admits any number of readers and no exclusive holder."""
        return self._create_lock(keys, shared_keywords(keywords))

    @share_docstring(AsyncClient.semaphore)
    def semaphore(
        self, key: str, limit: int, **keywords: Unpack[HoldKeywords]
    ) -> BlockingLock[SharedGrant]:
        """Create a lock that holds one permit of a counting semaphore."""
        return self._create_lock(key, semaphore_keywords(keywords, limit))

    @share_docstring(AsyncClient.election)
    def election(self, name: str) -> BlockingElection:
        """Create a handle for a leader election."""
        from holdfast.api.blocking.election import BlockingElection

        return BlockingElection(self, name)

    @overload
    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["raise", "wait"] = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, R]]: ...

    @overload
    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["skip"],
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, R | None]]: ...

    @share_docstring(AsyncClient.locked)
    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: OnHeld = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, R]], Callable[P, Any]]:
        """Decorate a blocking function so that each call runs under a lock."""
        options = locked_options(keywords, on_held, ThreadedCallback)

        def decorate(function: Callable[P, R]) -> Callable[P, Any]:
            kind = find_context_manager_kind(function)
            if is_coroutine_or_generator(function) or kind == "async":
                raise TypeError(
                    f"{function_name(function)} is a coroutine or a generator: its body would run after the lock was released"
                )
            locked = self._declare_locked(function, templates, options)
            if kind == "blocking":
                return lock_context_manager(function, locked, self._build_lock)
            may_return_manager = find_wrapped_context_manager_kind(function) == "blocking"

            @functools.wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> Any:
                result = run_flow(locked.call(Call(function, args, kwargs)), self)
                if may_return_manager and isinstance(result, contextlib.ContextDecorator):
                    manage = lock_context_manager(lambda *_, **__: result, locked, self._build_lock)
                    return manage(*args, **kwargs)
                return result

            return run

        return LockDecorator(decorate)

    @share_docstring(AsyncClient.once)
    def once[**P, R](
        self, key: str, **keywords: Unpack[OnceKeywords]
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Decorate a blocking function so that it takes effect once for each key. Duplicate calls return the stored result.

        An `async def` raises `TypeError`; it needs a client from `holdfast.connect`.
        """
        from holdfast.once import OnceFunction

        return self._build_once_decorator(key, OnceFunction, keywords)

    @share_docstring(AsyncClient.payment)
    def payment[**P](
        self,
        key: str,
        *,
        find: Callable[..., Outcome | Unknown | None] | None,
        book: Callable[..., None],
        resend_for: Duration,
        **keywords: Unpack[PaymentKeywords],
    ) -> Callable[[Callable[P, Outcome]], Callable[P, Outcome]]:
        """Decorate a blocking function that sends a payment, so that money moves once for each key and each outcome is booked."""
        from holdfast.payments.function import PaymentFunction

        options = {"find": find, "book": book, "resend_for": resend_for, **keywords}
        return self._build_once_decorator(key, PaymentFunction, options)

    def _build_once_decorator[**P, R](
        self, key: str, kind: type[OnceFunction], keywords: Any
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        from holdfast.once import CLIENT_ATTRIBUTE, ONCE_ATTRIBUTE, check_store_and_key
        from holdfast.once.collisions import register_template

        check_store_and_key(self._settings, key)

        def decorate(function: Callable[P, R]) -> Callable[P, R]:
            if inspect.iscoroutinefunction(function):
                raise TypeError(
                    f"{function_name(function)} is an `async def`; use a client from holdfast.connect"
                )
            once = kind(function, key, ThreadedCallback, **keywords)
            register_template(self, function, once.templates)

            @functools.wraps(function)
            def run(*args: P.args, **kwargs: P.kwargs) -> R:
                with once.begin_call(args, kwargs, self) as flow:
                    result: R = run_flow(flow, self)
                    return result

            setattr(run, ONCE_ATTRIBUTE, once)
            setattr(run, CLIENT_ATTRIBUTE, self)
            return run

        return LockDecorator(decorate)

    @share_docstring(AsyncClient.settle)
    def settle[**P, R](
        self, function: Callable[P, R], /, *args: P.args, **kwargs: P.kwargs
    ) -> R | NotDone:
        """Call a `once` handler's `recover` callback under its locks, and store the result. The handler itself never runs."""
        from holdfast.once import find_once_function

        once, leading = find_once_function(function, is_async=False)
        with once.begin_call((*leading, *args), kwargs, self, is_settling=True) as flow:
            result: R | NotDone = run_flow(flow, self)
            return result

    @share_docstring(AsyncClient.reconcile)
    def reconcile(
        self, *functions: Callable[..., object], **keywords: Unpack[ReconcileKeywords]
    ) -> Reconciliation:
        """Settle the in-doubt and overdue pending keys of the given `once` handlers: call `recover` and store each result."""
        from holdfast.once.heartbeat import HeartbeatWriter
        from holdfast.once.passes import list_open_keys, run_in_threads, run_turn_in_thread
        from holdfast.once.reconcile import bind_functions, parse_options
        from holdfast.once.scheduler import Scheduler, Turn

        options = parse_options(keywords)
        scheduler = Scheduler({self: bind_functions(functions, is_async=False)}, options)
        thread = self._ensure_loop_thread()
        thread.guard.check_write("reconcile")
        listing = list_open_keys(thread.client, scheduler.list_prefixes(self))
        scheduler.add_keys(self, thread.run_coroutine(listing))
        heartbeats = HeartbeatWriter(scheduler.handlers_by_client[self], boot_seconds)
        thread.run_coroutine(heartbeats.write(thread.client))

        def run_turn(turn: Turn) -> None:
            if heartbeats.is_due:
                thread.run_coroutine(heartbeats.write(thread.client))
            run_turn_in_thread(turn, run_flow)

        run_in_threads(scheduler, run_turn)
        return scheduler.summarize()

    @acts_for_task
    @share_docstring(AsyncClient.acquire_lock)
    def acquire_lock(
        self,
        key: str,
        wait: Duration | None = 0.0,
        *,
        max_hold: Duration | None = None,
        transaction: Literal[False] | None = None,
    ) -> bool:
        """Acquire a lock for the calling task or thread, without a `with` block. The lock is renewed until `release_lock`."""
        thread = self._ensure_loop_thread()
        registry, keys, holder = thread.core.holds, to_key_tuple(key), self._thread_holder()
        claim = by_key.begin_claim(
            registry, keys, find_blocking_origin(), find_blocking_call_site()
        )
        if find_running_task() is None and find_calling_task() is not None:
            # A thread of a pool is not blocked by the holds of its earlier calls.
            holder = ThreadHolderIdentity(is_private=True)
        try:
            options = manual_lock_options(wait, max_hold, transaction)
            thread.driver.acquire(keys, options, holder, claim)
        except BaseException as error:
            by_key.note_refusal(registry, claim)
            if not isinstance(error, NotAcquired) or isinstance(error, EndlessWait):
                raise
            warn_if_in_doubt(error)
            return False
        return True

    @acts_for_task
    @share_docstring(AsyncClient.release_lock)
    def release_lock(self, key: str | Grant, *, failed: bool = False) -> bool:
        """Release a lock that `acquire_lock` acquired, from any thread or signal handler."""
        origin = find_blocking_origin()
        if (thread := self._loop_thread_if_running()) is None:
            is_child = self._is_child
            reason = by_key.NOT_HELD_AFTER_FORK_MESSAGE if is_child else by_key.NOT_HELD_MESSAGE
            by_key.log_nothing_released(key, origin, reason)
            return False
        use = by_key.prepare_release(thread.core.holds, key, origin, failed=failed)
        if isinstance(use, str):
            by_key.log_nothing_released(key, origin, use)
            return False
        return thread.driver.release_use(use.hold, use.user)

    @acts_for_task
    @share_docstring(AsyncClient.grant_of)
    def grant_of(self, key: str) -> BlockingGrant | None:
        """Return the grant of the client's `acquire_lock` of a key, for example to read its fencing token."""
        if (thread := self._loop_thread_if_running()) is None:
            return None
        grant = by_key.find_grant(thread.core.holds, key, find_blocking_origin())
        return cast("BlockingGrant | None", grant)

    @share_docstring(AsyncClient.report_late_write)
    def report_late_write(self, stale: Stale) -> None:
        """Record in the key's history that a resource rejected a write because its fencing token was stale."""
        try:
            thread = self._ensure_loop_thread()
        except ClientClosed:
            log.debug("a stale write was not reported to the cluster: the client was closed")
            return
        thread.call_soon(thread.core.late_writes.report, stale)

    def _run_after_commit(self, flow: Flow, failure_log: AbstractContextManager[None]) -> None:
        """Run the last steps of a call after its database transaction ends. Use a temporary client if this one is closed."""
        with failure_log:
            if not self._is_closed:
                run_flow(flow, self)
                return
            with Client(self._settings, self._ports) as client:
                run_flow(flow, client)

    def _loop_thread_if_running(self) -> LoopThread | None:
        """Return the event loop thread if it is running in this process, or None."""
        forks.count_forks()
        return None if self._is_closed else self._thread

    def __reduce__(self) -> tuple[type[Client], tuple[Settings, Callable[[], Ports]]]:
        """Pickle only the settings, so that unpickling creates a separate client without any holds."""
        if self._is_closed:
            raise ClientClosed("the client was closed")
        return type(self), (self._settings, self._ports)

    def __enter__(self) -> Client:
        if self._is_closed:
            raise ClientClosed("the client was closed")
        return self

    def _find_use(self) -> LoopThread | None:
        return self._loop_thread_if_running()

    def _end_use(self, use: LoopThread | None, error: BaseException | None) -> None:
        if use is not None:
            use.core.sessions.has_failed = is_work_failure(error)
        self.close()

    def _finish_use(self, use: LoopThread, error: BaseException | None) -> None:
        self._is_closed = True
        use.core.sessions.has_failed = is_work_failure(error)
        use.core.sessions.closing_caller = self._find_caller()
        use.begin_stop()

    @share_docstring(AsyncClient.aclose)
    def close(self) -> None:
        """Close the client and its sessions, releasing their locks, and stop the background thread.

        Locks held by another running task or thread, or by a running `once` handler, are left to expire instead, because that
        work cannot be stopped. A client that is still open at the program's exit is closed then, within 10 s.
        """
        forks.count_forks()
        self._is_closed = True
        with self._starting:
            thread, self._thread = self._thread, None
        if thread is not None:
            thread.core.sessions.closing_caller = self._find_caller()
            thread.stop()
            # The finalizer refers to the callbacks, and would keep a client alive that one of them refers to.
            self._cancel_finalizer()

    def __repr__(self) -> str:
        # Endpoints may carry credentials, and keys personal data: neither is shown.
        if (thread := self._loop_thread_if_running()) is None:
            state = "closed" if self._is_closed else "idle"
            return f"<Client endpoints={len(self._settings.endpoints)} {state}>"
        return f"<Client of {thread.client!r}>"

    def _ensure_loop_thread(self) -> LoopThread:
        """Return this process's event loop thread, starting it on first use."""
        if (thread := self._loop_thread_if_running()) is not None:
            return thread
        with self._starting:
            if self._loop_thread_if_running() is None and not self._is_closed:
                thread = start_loop_thread(self._settings, self._ports())
                thread.core.holds.find_owner = weakref.ref(self)
                # If the client is dropped without `close`, its sessions must not be renewed for ever.
                finalizer = weakref.finalize(self, thread.begin_stop)
                finalizer.atexit = False
                # A signal handler may have started a thread or closed the client in the meantime.
                if self._loop_thread_if_running() is None and not self._is_closed:
                    # Only now: gunicorn patches with gevent after the client was created.
                    self._local = new_caller_local()
                    self._cancel_finalizer = finalizer.detach
                    self._thread = thread
                else:
                    thread.begin_stop()
            running = self._loop_thread_if_running()
            if running is None:
                raise ClientClosed("the client was closed")
            return running

    def _find_caller(self) -> object:
        """Return the caller's identity: its asyncio task if there is one, or else an object that identifies its thread."""
        return find_calling_task() or self._thread_holder()

    def _thread_holder(self) -> ThreadHolderIdentity:
        """Return the object that identifies the calling thread as a lock holder."""
        holder: ThreadHolderIdentity | None = getattr(self._local, "holder", None)
        if holder is None:
            holder = self._local.holder = ThreadHolderIdentity()
        return holder

    def _reset_after_fork(self) -> None:
        """Reset the client in a forked child, including its mutex, which a parent thread may have held."""
        self._is_child = True
        if self._thread is not None:
            forks.prevent_garbage_collection(self._thread)
        self._thread = None
        self._starting = threading.RLock()
        self._local = threading.local()
