"""The asynchronous client: `connect` and `AsyncClient`.

* Nothing is sent before the first call. The first acquire opens the session, so a read-only client has none.
* A lock belongs to the task that called `acquire_lock`, even if another task awaits the call, as in `asyncio.wait_for`.
* A forked child gets a new session, and none of its parent's connections or holds.

The blocking client runs this client on a background thread.
"""

from __future__ import annotations

import inspect
import threading
import weakref
from functools import wraps
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Unpack, cast, overload

from holdfast.errors import NotAcquired
from holdfast.locks import framework_hooks
from holdfast.locks.acquiring.cluster_calls import ClusterCalls
from holdfast.locks.acquiring.core import ClientCores
from holdfast.locks.acquiring.decorator import (
    LockedFunction,
    OnHeld,
    lock_async_context_manager,
    locked_options,
    parse_locked_templates,
    warn_if_in_doubt,
)
from holdfast.locks.acquiring.flows import Call, run_flow
from holdfast.locks.acquiring.transaction_waits import EndlessWait
from holdfast.locks.async_grant import new_grant
from holdfast.locks.lock import Lock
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
from holdfast.locks.sessions import by_key
from holdfast.locks.sessions.callers import Origin, find_origin
from holdfast.locks.sessions.holds import HoldRegistry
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
from holdfast.runtime.call_sites import find_call_site
from holdfast.runtime.durations import Duration
from holdfast.runtime.exits import is_work_failure
from holdfast.runtime.functions import (
    find_wrapped_context_manager_kind,
    function_name,
    is_method_decorator_probe,
)
from holdfast.runtime.mistakes import (
    LockDecorator,
    begins_when_called,
    detect_unawaited_calls,
    refuse_plain_with,
)
from holdfast.stores.connection.transport import Encoding
from holdfast.stores.store_address import SqlEngine, SqlUrl

if TYPE_CHECKING:
    import ssl
    from collections.abc import Awaitable, Callable, Coroutine, Sequence
    from contextlib import AbstractContextManager

    from holdfast.fencing import Stale
    from holdfast.locks.acquiring.flows import Flow
    from holdfast.locks.async_grant import AsyncGrant, SharedGrant
    from holdfast.locks.election import Election
    from holdfast.locks.grant import Grant
    from holdfast.locks.sessions.claims import Claim
    from holdfast.once import NotDone, OnceFunction, OnceKeywords
    from holdfast.once.reconcile import ReconcileKeywords
    from holdfast.payments.function import PaymentKeywords
    from holdfast.payments.outcomes import Outcome, Unknown
    from holdfast.results.reconciliation import Reconciliation
    from holdfast.stores.connection.transport import Transport

__all__ = ["AsyncClient", "connect"]


def connect(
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
) -> AsyncClient:
    """Create an asynchronous client for use with `async with`. No connection is opened yet.

    Every duration of the client and its locks is a number of seconds or a `timedelta`.

    A client is not garbage-collected while it holds a lock. It can be pickled for another process if its callbacks are
    module-level functions, its `tls` comes from `tls_context`, and its address is neither `memory://` nor an engine.

    With asyncio, the client calls the callbacks on its event loop; `on_lost` and `on_at_risk` see the context variables of the
    lock's acquire, while renewals and their log lines see none. It has a session and connections for each open loop, and `aclose`
    on any loop closes them all. Before you call `loop.close()` yourself, run `aclose` or `loop.shutdown_asyncgens()`, or the
    connections stay open.

    Args:
        endpoints: The nodes of a cluster, as a sequence or as `"http://a:7601,http://b:7602"`. Or the address of a store,
            such as `"memory://"`, `"sqlite:////path/locks.db"`, `"postgresql://host/name"`, `"mysql://host/name"` or `"redis://host:6379/0"`.
            Or a SQLAlchemy URL or engine; the client opens connections of its own as the engine would. If omitted,
            `HOLDFAST_ENDPOINTS` gives the address. For its nodes, and no others, `credentials_from_environment` gives the
            defaults of `token` and `tls`.
        ttl: The lease in seconds, after which a crashed client's locks are freed.
        owner: The holder name that other clients and operators see; the default is `hostname:pid`.
        timeout: Seconds for which a call is retried, in addition to its `wait`.
        encoding: The encoding of HTTP bodies, `"json"` or `"msgpack"`.
        stream: Whether to multiplex calls over a WebSocket. False sends each as an HTTP request.
        token: The bearer token.
        tls: The context for `https://` endpoints, from `holdfast.tls_context`. With it, `host:port` means `https://`, and
            `http://` is refused. None uses the system defaults.
        require: Guarantees that the store must give, such as `"fencing=global"`. `holdfast capabilities` lists them.
        on_at_risk: Called with the grant and the seconds left when a lock is about to be lost, as when renewals keep failing.
        on_lost: Called with the grant when a lock is lost.
        on_renewed: Called after each renewal with the seconds that remained of the lease, for metrics.

    Returns:
        The client.

    Raises:
        ValueError: An argument is invalid.
        TypeError: `endpoints` is None or no address, or is omitted while `HOLDFAST_ENDPOINTS` is not set.
        Unsuitable: The store does not meet `require`, or needs Linux or macOS.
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
            hooks=build_hooks(on_at_risk, on_lost),
            on_renewed=on_renewed,
        )
    )


@detect_unawaited_calls
class AsyncClient(ClusterCalls):
    """An asynchronous lock client, created by `connect`. Any number of tasks and event loops may share it."""

    def __init__(
        self,
        settings: Settings,
        ports: Ports | None = None,
        *,
        make_grant: Callable[[], Grant] = new_grant,
    ) -> None:
        """Create a client from validated settings. The blocking client passes `make_grant` to get its own grant class."""
        self._settings = settings
        self._given_ports = ports
        self._ports = ports or Ports()
        self._is_closed = False
        self._make_grant = make_grant
        framework_hooks.start_watching()
        self._start_core(is_lazy=False)
        forks.register_for_fork_reset(self)

    def _start_core(self, *, is_lazy: bool) -> None:
        self._cores = ClientCores(self._settings, self._ports, self._make_grant, is_lazy=is_lazy)
        self._core = self._cores.first
        self._cores.holds.find_owner = weakref.ref(self)
        self._cores.holds.prepare_use = framework_hooks.prepare_use
        # If the client is dropped without `aclose`, its sessions must not be renewed for ever.
        self._finalizer = weakref.finalize(self, self._cores.close_after_gc)
        self._finalizer.atexit = False

    @property
    def _transport(self) -> Transport:
        """The transport for the current event loop."""
        return self._requester.transport

    def _reset_after_fork(self) -> None:
        """Reset the client in a forked child, leaving the parent's objects untouched."""
        if self._is_closed:
            return
        self._finalizer.detach()
        forks.prevent_garbage_collection(self._cores)
        # Opened at the first use: stores have fork handlers too, which may run after this one.
        self._start_core(is_lazy=True)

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

    @document_lock_options
    def lock(self, keys: str | Sequence[str], **keywords: Unpack[LockKeywords]) -> Lock[Any]:
        """Create a lock for `async with ... as grant`. Nothing is sent until the block is entered.

        Entering raises `NotAcquired` or a subclass if the lock is not granted, and may raise `Refused`, `Unreachable` or
        `UnknownOutcome`. If the lock is lost, the block raises `LockLost`.

        With asyncio, the block is cancelled as soon as the lock is lost.

        Args:
            keys: One key, or several that are granted atomically under one token. A repeated key is taken once.
            **keywords: The lock options, as described in `LockOptions`.

        Returns:
            A context manager that yields the grant.

        Raises:
            ValueError: A key or an option is invalid, or `keys` is empty.
            TypeError: An option is unknown or has the wrong type, or a key is not a string.
        """
        options = lock_options(keywords) if keywords else DEFAULTS
        if options.transaction is None:
            return Lock(self, (keys,) if type(keys) is str else to_key_tuple(keys), options)
        return self._build_lock(to_key_tuple(keys), options)

    def _create_lock(self, keys: str | Sequence[str], keywords: LockKeywords) -> Lock[Any]:
        return self._build_lock(to_key_tuple(keys), lock_options(keywords))

    def _build_lock(self, keys: tuple[str, ...], options: LockOptions) -> Lock[Any]:
        if not options.has_transaction:
            return Lock(self, keys, options)
        from holdfast.locks.transactions.locks import TransactionLock

        return TransactionLock(self, keys, options)

    def _declare_locked(
        self, function: Callable[..., object], templates: str | Sequence[str], options: LockOptions
    ) -> LockedFunction:
        keys_for = parse_locked_templates(function, templates)
        if not options.has_transaction:
            return LockedFunction(keys_for, options)
        from holdfast.locks.transactions.locks import TransactionFunction

        return TransactionFunction(self, function, keys_for, options, is_async=True)

    def _find_hold_registry(self) -> HoldRegistry:
        return self._current_core().holds

    def shared(
        self, keys: str | Sequence[str], **keywords: Unpack[HoldKeywords]
    ) -> Lock[SharedGrant]:
        """Create a shared (read) lock, which admits any number of readers and no exclusive holder.

        A reader that arrives after a waiting writer queues behind it, unless its task or thread already reads the keys: it then
        enters that lock again, with a grant of its own. That grant has the outer lock's token and keys, so use `fence_for`, and its
        own `ttl`, time limits and callbacks do not apply. If the outer lock lacks one of the keys, the reader queues, or raises
        `Deadlock` if that wait might never end. Concurrent readers have the same `fence`, and the next writer a higher one.

        Args:
            keys: One key, or several that are granted atomically.
            **keywords: The options of `lock`, except `mode` and `limit`.

        Returns:
            A context manager that yields a `SharedGrant`.

        Raises:
            ValueError: An argument is invalid.
        """
        return self._create_lock(keys, shared_keywords(keywords))

    def semaphore(
        self, key: str, limit: int, **keywords: Unpack[HoldKeywords]
    ) -> Lock[SharedGrant]:
        """Create a lock that holds one permit of a counting semaphore.

        Even with one permit, the grant's `fence` is None. While the key is in use, a different limit raises `Refused` with
        code `conflict`.

        Args:
            key: The name of the semaphore.
            limit: The number of permits.
            **keywords: The options of `lock`, except `mode` and `limit`.

        Returns:
            A context manager that yields a `SharedGrant`.

        Raises:
            ValueError: An argument is invalid.
            TypeError: `limit` is not a number, such as None or the text of an environment variable.
        """
        return self._create_lock(key, semaphore_keywords(keywords, limit))

    def election(self, name: str) -> Election:
        """Create a handle for a leader election.

        Args:
            name: The key that the leader holds.

        Returns:
            An election to `campaign` in or to `observe`.
        """
        from holdfast.locks.election import Election

        return Election(self, name)

    @overload
    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["raise", "wait"] = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]: ...

    @overload
    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: Literal["skip"],
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R | None]]]: ...

    def locked[**P, R](
        self,
        templates: str | Sequence[str],
        *,
        on_held: OnHeld = "raise",
        **keywords: Unpack[LockKeywords],
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, Any]]]:
        """Decorate an `async def` so that each call runs under a lock.

        Inside the function, `holdfast.current_grant()` returns the grant. A call whose arguments produce an invalid key
        raises `ValueError`. Over `contextmanager` or `asynccontextmanager`, the lock is held for the whole `with` block; a
        block cannot be skipped, so it raises `NotAcquired` also with `on_held="skip"`.

        A placeholder's attribute hides a mapping's item of the same name, as `encoding` of Django's `QueryDict` does; pass
        `dict(value)` to read the item. The methods of a `dict` hide nothing.

        Under Django's `method_decorator`, a template can use `request` and the named parts of the URL, but not `self`. On an
        asynchronous class-based view, decorate the `async def` method, and not `dispatch`.

        Args:
            templates: One or more keys with `{argument}` or `{argument.attribute}` placeholders, rendered with `str()`.
                If the function has `**kwargs`, a placeholder may name one of them, as under Django's `method_decorator`. A call
                without that keyword argument raises `TypeError` before it takes a lock.
            on_held: What to do if the lock is unavailable. `"raise"` raises `NotAcquired`, `"skip"` returns None, and
                `"wait"` waits without limit. A skipped call does not mean that the work is done, so deliver its message again.
            **keywords: The options of `lock`.

        Returns:
            The decorator.

        Raises:
            ValueError: A template or an option is invalid.
            TypeError: The function is unsuitable, or an option is unknown.
        """
        options = locked_options(keywords, on_held)

        def decorate(
            function: Callable[P, Awaitable[R]],
        ) -> Callable[P, Coroutine[Any, Any, Any]]:
            kind = find_wrapped_context_manager_kind(function)
            if kind == "async" and not inspect.iscoroutinefunction(function):
                locked = self._declare_locked(function, templates, options)
                return lock_async_context_manager(function, locked, self._build_lock)
            if not is_method_decorator_probe(function):
                _require_coroutine_function(function)
            locked = self._declare_locked(function, templates, options)

            @wraps(function)
            async def run(*args: P.args, **kwargs: P.kwargs) -> Any:
                if options.transaction is True:
                    from holdfast.locks.transactions.keeping import refuse_django_transaction

                    await refuse_django_transaction()
                queued = await self._current_core().acquirer.wait_for_free_place(
                    options.wait_seconds, locked.template_source
                )
                flow = locked.call(Call(function, args, kwargs))
                return await run_flow(flow, self, queued)

            return run

        return LockDecorator(decorate)

    def once[**P, R](
        self, key: str, **keywords: Unpack[OnceKeywords]
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
        """Decorate an `async def` so that it takes effect once for each key. Duplicate calls return the stored result.

        The decorated function is the *handler*. If a call ends without a result, the key is in doubt: the next call runs
        `recover`, or raises `InDoubt`. Without a lookup, which is `recover` with `verify=True`, "once" means once within `retain`,
        and after a restore of the store a new key raises `RecordsLost`. A call may also raise `Pending`, `PayloadMismatch`,
        `ResultNotStorable`, `ResultNotReadable` and the errors of `lock`. In the handler and in `recover`,
        `holdfast.current_grant()` has the `fence` and an `idempotency_key` for the provider.

        A result may contain None, bool, numbers, str, bytes, Decimal, UUID, dates and times, paths, IP addresses and standard
        collections. It may also contain the dataclasses, named tuples, enums, and classes of attrs, msgspec and pydantic that the
        return annotation names; import them at run time. Only their fields are stored, and a secret field must be optional. A
        pydantic model may also contain URLs, and any class for which it has a serializer and a validator. An aware datetime comes
        back with a fixed offset, and an instance of a standard type's subclass as that type, which the annotation must name.
        An instance of a named class's subclass keeps its class. If the annotation names a type that cannot be stored, the call
        raises `TypeError` before the handler runs.

        The options are:

        * `retain`: Seconds to keep the result; the default and maximum is 30 days.
        * `lock`: Templates of further keys to hold meanwhile. They are never completed or left in doubt.
        * `recover`: Called with the same arguments to find out whether the work has happened. It returns the result, or
          `holdfast.NOT_DONE` to run the handler. An empty result, such as None, needs `NotDone` in its return annotation.
        * `verify`: Required with `recover`. True runs it before every attempt, so that an expired or lost record repeats nothing.
          False runs it only for a key in doubt; pass that if `recover` assumes that the work has happened, or raises where it
          finds nothing. `"always"` means True.
        * `final`: Exception classes that are results, such as a decline. Duplicates raise them again. A mapping, such as
          `{"CardDeclined": stripe.CardError}`, gives the names to store, which other languages can share and a renamed class can
          keep. An error gets the name of its nearest listed class. Of several names for one class, the first is written and all are
          read, as are errors that were stored without the mapping. A duplicate's error has the same class, text, `args` and plain
          attributes; if neither that class nor a base class is listed, the duplicate raises `ResultNotReadable`.
        * `no_effect`: Exception classes that prove that this run of the handler changed nothing, so the next call may run it.
          Neither this option nor `final` takes a timeout, a broken connection or a server fault, but this one takes an error that
          precedes the request, such as `httpx.ConnectError`. It ends no earlier doubt. If both options match, the more specific
          class decides.
        * `keep`: True, or names of arguments, to store while the key is in doubt, for `reconcile`; at most 4 KiB. They must
          contain no secret, and be equal when they are read back.
        * `payload`: The arguments that must match between duplicates; the default is all but `self` and `cls`. They must be data,
          without secrets. A key that was first used with `payload=()` accepts any arguments even after that option is removed,
          unless all compared parameters are optional.
        * `renamed`: The earlier names of parameters, each mapped to its present name. Reordering parameters needs no option.
        * `transaction`: The key is done only when Django's `atomic()` has committed, and each SQLAlchemy transaction in which the
          handler has written. False turns that off. Name a session, a function that returns it, or its argument, to wait also for
          what the caller writes there.
        * `wait`: Seconds to wait for a concurrent call; the default is 30, and None is unlimited.

        Args:
            key: A template such as `"payments/{payment}/collect"`, filled from the arguments.
            **keywords: The options above, and `ttl`, `max_hold`, `progress_within`, `context`, `on_at_risk`, `on_lost` of `lock`.

        Returns:
            The decorator, which keeps the signature of the function.

        Raises:
            Unsuitable: The store is Redis.
            TypeError: The function or an option has the wrong type.
            ValueError: A template or an option is invalid, or another function of this client has the template.
        """
        from holdfast.once import OnceFunction

        return self._build_once_decorator(key, OnceFunction, keywords)

    def payment[**P](
        self,
        key: str,
        *,
        find: Callable[..., Awaitable[Outcome | Unknown | None] | Outcome | Unknown | None] | None,
        book: Callable[..., Awaitable[None] | None],
        resend_for: Duration,
        **keywords: Unpack[PaymentKeywords],
    ) -> Callable[[Callable[P, Awaitable[Outcome]]], Callable[P, Coroutine[Any, Any, Outcome]]]:
        """Decorate an `async def` that sends a payment, so that money moves once for each key and each outcome is booked.

        The decorated function, the *handler*, returns `Paid`, `Declined` or `Processing`, and the caller gets the payment's
        current outcome. Every exception means that the outcome is unknown or not yet booked: repeat the call, from your queue or
        from a periodic job over your pending rows. `reconcile` does not replace that, because a call that fails before its
        request leaves no record.
        Send `holdfast.current_grant().idempotency_key` to the provider. The arguments are stored until the key is finished,
        and `find`, the handler and `book` each get their own copy of them. They must be plain data or objects such as
        dataclasses, without secrets, and fit in 4,096 bytes, which every caller that may read the key can see. Pass a row's id,
        not the row. An object's class must be in the parameter's annotation, or else be a global name of the handler's module.
        Any other argument, unless it is the default, raises `TypeError` before `find` runs, and too many bytes raise `ValueError`.

        The outcome is kept for 30 days after the payment is finished, and each `settle` restarts that time. `no_effect` lets the
        next call send even with `resend_for=0`, so list nothing that the handler can also raise after its request.

        With asyncio, `find` and `book` may also be plain functions, which then run on the event loop. An awaitable that such a
        `book` returns is awaited.

        Args:
            key: A template such as `"payments/{order.id}/collect"`, filled from the arguments.
            find: Called with the same arguments before every send. It returns the payment's outcome at the provider, None if
                the payment has not been made, or `holdfast.UNKNOWN` if a request may have gone out and its fate cannot be told.
                With `find=None`, nothing is resent, and an operator resolves in-doubt keys.
            book: Called under the lock with the same arguments and the outcome, at least once for each outcome but
                `Processing`. It must be idempotent, and must not return before its work is finished.
            resend_for: The window after the first send in which a payment that `find` misses is resent. It must fit the provider's
                idempotency window, and is at most 7 days; 0 means never. Later, a payment that was not made ends as
                `Declined("not_found")`.
            **keywords: `processing_max`, after which a processing payment is reported as in doubt; the default is 21 days.
                Also `no_effect`, `lock`, `payload`, `renamed`, `transaction` and `wait` of `once`. A web view needs a shorter
                `wait` than the default of 30 s, which is also the time after which gunicorn kills a worker.

        Returns:
            The decorator, which keeps the parameters of the function.

        Raises:
            Unsuitable: The store is Redis.
            TypeError: The function or an option has the wrong type.
            ValueError: A template or an option is invalid, or another function of this client has the template.
        """
        from holdfast.payments.function import PaymentFunction

        options = {"find": find, "book": book, "resend_for": resend_for, **keywords}
        return self._build_once_decorator(key, PaymentFunction, options)

    def _build_once_decorator[**P, R](
        self, key: str, kind: type[OnceFunction], keywords: Any
    ) -> Callable[[Callable[P, Awaitable[R]]], Callable[P, Coroutine[Any, Any, R]]]:
        from holdfast.once import CLIENT_ATTRIBUTE, ONCE_ATTRIBUTE, check_store_and_key
        from holdfast.once.collisions import register_template

        check_store_and_key(self._settings, key)

        def decorate(function: Callable[P, Awaitable[R]]) -> Callable[P, Coroutine[Any, Any, R]]:
            _require_coroutine_function(function)
            once = kind(function, key, None, **keywords)
            register_template(self, function, once.templates)

            @wraps(function)
            async def run(*args: P.args, **kwargs: P.kwargs) -> R:
                await once.transaction.check_blocking_caller()
                queued = await self._current_core().acquirer.wait_for_free_place(
                    once.wait_seconds, once.template_source, is_once=True
                )
                with once.begin_call(args, kwargs, self, queued_seconds=queued) as flow:
                    result: R = await run_flow(flow, self, queued)
                    return result

            setattr(run, ONCE_ATTRIBUTE, once)
            setattr(run, CLIENT_ATTRIBUTE, self)
            return run

        return LockDecorator(decorate)

    async def settle[**P, R](
        self, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R | NotDone:
        """Run `recover` of a `once` handler under its locks, and store the recovered result. The handler itself never runs.

        For a `payment` handler, this calls `find` even if the payment is finished, and calls `book` if the outcome has advanced.

        Call `settle` when the provider reports news, as in a webhook. The key may be in doubt, pending, done or new. `settle`
        raises what the handler itself would, such as a final error or `Pending`.

        Args:
            function: The handler.
            *args: Its arguments.
            **kwargs: Its keyword arguments.

        Returns:
            The stored or recovered result, or `holdfast.NOT_DONE`, which changes nothing.

        Raises:
            TypeError: The function is neither a `once` handler with `recover` nor a `payment` handler with `find`.
            Unsuitable: The store is Redis.
        """
        from holdfast.once import find_once_function

        once, leading = find_once_function(function, is_async=True)
        await once.transaction.check_blocking_caller()
        queued = await self._current_core().acquirer.wait_for_free_place(
            once.wait_seconds, once.template_source, is_once=True
        )
        given = (*leading, *args)
        with once.begin_call(given, kwargs, self, is_settling=True, queued_seconds=queued) as flow:
            result: R | NotDone = await run_flow(flow, self, queued)
            return result

    async def reconcile(
        self, *functions: Callable[..., Awaitable[object]], **keywords: Unpack[ReconcileKeywords]
    ) -> Reconciliation:
        """Run `recover` for each key of these `once` handlers that is in doubt, or pending and due, and store the results.

        Each call makes one pass, needs read permission, and may overlap with others. `recover` gets the arguments stored by `keep`
        or parsed from the key. A key that stays unresolved is skipped for a tenth of its age, up to five times `older_than`.
        Doubts come before routine checks. A handler whose lookups keep failing rests, and then its other keys are skipped.
        The pass stores a heartbeat for each key template, so that `holdfast doctor` can tell when `reconcile` last ran.

        `keep` also stores an argument that the key has as `{order}`, but not as `{order.id}`. Without `keep`, every required
        argument must appear in the key, be compared, and be annotated as `str` or `int`. A required argument that was not stored
        raises when `recover` uses it, and an optional one gets its default. Such a lookup can store a result, but its "not found"
        decides nothing, unless the stored arguments or the digest prove that the attempt used that default. So keep every argument
        that `payload` compares.

        With asyncio, `recover` or `find` is cancelled after 5 minutes.

        For a `payment` handler, the pass calls `find` and `book`, and resends a missing payment within `resend_for`.
        `reopen_after` and `rerun` do not apply to payments. For a method, "not found" decides nothing unless the key or `payload`
        reads the instance, because another instance may have made the call.

        The options are:

        * `older_than`: Seconds to skip a key after its attempt, so that a redelivery can settle it; the default is 60.
        * `reopen_after`: Seconds after which a late request is implausible, so that `NOT_DONE` reopens the key; the default is
          one hour. A pending key is never reopened.
        * `rerun`: Whether to run the handler instead of reopening the key.
        * `rerun_within`: Seconds after the first attempt until `rerun` stops and leaves the key to an operator; the default is 23
          hours. Keep it below the time for which the provider remembers an idempotency key.
        * `rate`: The maximum provider lookups per second, for all handlers together; the default is 500.
        * `concurrency`: The number of lookups at a time. The default is 1, with which they run in the calling task or thread.
        * `on_progress`: Called after each key with its `ReconciledKey`, the number of keys so far, and their total.

        Args:
            *functions: The handlers.
            **keywords: The options above.

        Returns:
            What was settled, what was reopened, and what is still open and why.

        Raises:
            TypeError: A function is not a `once` handler with `recover`, or an option is unknown.
            ValueError: An option is invalid.
            Unreachable: No node responded in time. What the pass has settled stays settled.
            UnknownOutcome: No node responded in time, and the last key may or may not have been settled.
            Unsuitable: The store is Redis.
        """
        from holdfast.once.passes import TaskDriver, link_async_client
        from holdfast.once.reconcile import bind_functions, parse_options
        from holdfast.once.scheduler import Scheduler

        options, clock = parse_options(keywords), self._ports.clock
        scheduler = Scheduler({self: bind_functions(functions, is_async=True)}, options)
        driver = TaskDriver(scheduler, {self: link_async_client(self, scheduler, clock)}, clock)
        await driver.run(in_calling_task=options.concurrency == 1)
        if driver.errors:
            raise driver.errors[0]
        return scheduler.summarize()

    async def _run_after_commit(
        self, flow: Flow, failure_log: AbstractContextManager[None]
    ) -> None:
        """Run the last steps of a call after its database transaction ends. Use a temporary client if this one is closed."""
        with failure_log:
            if not self._is_closed:
                await run_flow(flow, self)
                return
            async with AsyncClient(self._settings, self._given_ports) as client:
                await run_flow(flow, client)

    @begins_when_called
    def acquire_lock(
        self,
        key: str,
        wait: Duration | None = 0.0,
        *,
        max_hold: Duration | None = None,
        transaction: Literal[False] | None = None,
    ) -> Coroutine[Any, Any, bool]:
        """Acquire a lock without a `with` block. The lock is renewed until `release_lock` is called.

        After True, call `release_lock` in a `finally`, even if the lock is lost by then. Until that call, this client grants the
        key to no further `acquire_lock`. Closing the client releases the lock.

        Args:
            key: The key to lock.
            wait: Seconds to wait in the queue. None waits without limit.
            max_hold: Seconds after which the lock is lost even if it could be renewed.
            transaction: False frees the key at `release_lock` even if a transaction has written under it, and is still open.

        Returns:
            True if the lock was acquired. False if it was unavailable, or an earlier call of this client is unreleased.
            False does not mean that the work is done: the holder may have other work, so deliver the message again.

        Raises:
            UnknownOutcome: The lock may have been granted. The request is withdrawn in the background.
            Deadlock: A wait without limit has not ended in 30 s, while the caller's transaction keeps another key.
            Refused: The request is invalid or not allowed.
            Unreachable: No node responded in time.
        """
        keys, holder = to_key_tuple(key), self._task_holder()
        holds = self._current_core().holds
        claim = by_key.begin_claim(holds, keys, find_origin(find_running_task()), find_call_site())
        return self._acquire_lock(claim, (wait, max_hold, transaction), holder)

    @begins_when_called
    def release_lock(self, key: str | Grant, *, failed: bool = False) -> Coroutine[Any, Any, bool]:
        """Release a lock that `acquire_lock` acquired, from any task. This method never raises.

        A key names the client's one unreleased `acquire_lock` of it, so a worker that has lost its lock frees no other. A caller
        whose own last `acquire_lock` of the key has failed, or was released by itself, releases nothing by key.

        Args:
            key: The grant, or the key as it was passed to `acquire_lock`.
            failed: Whether to record the work as failed and keep its checkpoint, as an exception in a `with` block does.

        Returns:
            True if the cluster acknowledged the release. False if the lock was lost or not the caller's, which is logged, or
            if the release is still being retried in the background.
        """
        holds, origin = self._current_core().holds, find_origin(find_running_task())
        use = by_key.prepare_release(holds, key, origin, failed=failed)
        return self._release_lock(key, origin, use)

    def grant_of(self, key: str) -> AsyncGrant | None:
        """Look up the grant of the client's `acquire_lock` of a key, for example to read its fence.

        Call it once, right after `acquire_lock`, and keep the grant: after a loss this method returns None, while a kept
        grant still has its fence.

        Args:
            key: The locked key.

        Returns:
            The grant, or None if the lock is released or lost, or the caller's own `acquire_lock` has failed. After a loss, stop
            this attempt, release the lock, and deliver the message again.
        """
        holds, origin = self._current_core().holds, find_origin(find_running_task())
        grant = by_key.find_grant(holds, key, origin)
        return cast("AsyncGrant | None", grant)

    def report_late_write(self, stale: Stale) -> None:
        """Report that a resource rejected a stale write, so that the console, `history` and `explain` show it.

        Use it as `on_refused` of a guard or ledger. It is safe from any thread, returns at once and never raises. A lost
        report is not retried, and only a cluster records reports. It needs the permission to acquire the key.

        Args:
            stale: The rejection that the guard or ledger raised.
        """
        core = self._current_core()
        if not core.loop.is_here():
            core = max(self._cores.all, key=lambda each: each.loop.is_running)
        core.loop.call_soon(core.late_writes.report, stale)

    # -- closing

    def __reduce__(
        self,
    ) -> tuple[type[AsyncClient], tuple[Settings, Ports | None]]:
        """Pickle only the settings, so that another process gets a separate client without these holds."""
        self._check_open()
        return type(self), (self._settings, self._given_ports)

    def __enter__(self) -> NoReturn:
        refuse_plain_with("client")

    def __exit__(self, *_: object) -> None:
        """Do nothing. Python requires this method before it calls `__enter__`, which always raises."""

    async def __aenter__(self) -> AsyncClient:
        self._check_open()
        self._current_core()  # so that other threads can report late writes at once
        return self

    async def __aexit__(self, exc_type: object, exc: BaseException | None, tb: object) -> None:
        forks.count_forks()
        for core in self._cores.all:
            core.sessions.has_failed = is_work_failure(exc)
        await self.aclose()

    async def aclose(self) -> None:
        """Close the client and its sessions. Locks that are still held are released and count as lost.

        It waits at most 3 s for the cluster and 3 s for callbacks. Calling it twice is safe.

        With asyncio, the client finishes closing even if the calling task is cancelled.
        """
        forks.count_forks()
        self._is_closed = True
        self._finalizer.detach()
        await self._cores.aclose()
        if (store := self._settings.store) is not None and store.claim is not None:
            store.claim.release()

    async def _acquire_lock(
        self,
        claim: Claim,
        arguments: tuple[Duration | None, Duration | None, object],
        holder: object,
    ) -> bool:
        options = manual_lock_options(*arguments)
        core = self._current_core()
        core.loop.bind_and_get_task()
        hold = None
        try:
            if (watch := core.holds.prepare_use(claim.keys, options)) is not None:
                await watch.check_asynchronous_acquire()
            hold = await core.acquirer.acquire(claim.keys, options, holder, claim)
            if watch is not None:
                await watch.begin_asynchronously(hold, claim, holder)
        except BaseException as error:
            if hold is not None:
                hold.give_back(claim)
                hold.session.clean_up(hold)
            by_key.note_refusal(core.holds, claim)
            if not isinstance(error, NotAcquired) or isinstance(error, EndlessWait):
                raise
            warn_if_in_doubt(error)
            return False
        return True

    async def _release_lock(self, key: str | Grant, origin: Origin, use: by_key.Use | str) -> bool:
        if isinstance(use, str):
            by_key.log_nothing_released(key, origin, use)
            return False
        self._current_core()  # a new loop resumes the sessions before the hold changes
        return await use.hold.release_use(use.user)

    def _task_holder(self) -> object:
        """Return the current task as the lock holder, or the thread for a call that is made outside any task."""
        try:
            return self._core.loop.current_task() or threading.current_thread()
        except RuntimeError:  # no event loop runs here
            return threading.current_thread()

    def __repr__(self) -> str:
        # Endpoints may carry credentials, and keys personal data: neither is shown.
        forks.count_forks()
        sessions = sum(len(each.sessions) for each in self._cores.all)
        state = "closed" if self._is_closed else f"sessions={sessions}"
        count = len(self._settings.endpoints)
        return f"<AsyncClient endpoints={count} {state} held={len(self._cores.holds)}>"


def _require_coroutine_function(function: Callable[..., object]) -> None:
    if not inspect.iscoroutinefunction(function):
        raise TypeError(
            f"{function_name(function)} is not an `async def`; use a client from holdfast.connect_sync"
        )
