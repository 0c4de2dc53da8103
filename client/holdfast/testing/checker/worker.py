"""Runs a user's handler on a simulated cluster, and reports the calls that it makes.

Blocking and async handlers share this code. With a blocking handler no `await` suspends, so all runs on the caller's thread.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import logging
import threading
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final, Literal
from unittest import mock

from holdfast.api.blocking import flows as blocking_flows
from holdfast.errors import ClientClosed
from holdfast.locks.acquiring import flows
from holdfast.locks.grant import running_grant
from holdfast.once.function import CLIENT_ATTRIBUTE, ONCE_ATTRIBUTE, OnceFunction, unwrap_once
from holdfast.payments.function import PaymentFunction
from holdfast.runtime.functions import signature_of
from holdfast.testing.checker.databases import Databases
from holdfast.testing.checker.delivery import OUTAGE_CALLS_MAX, Killed
from holdfast.testing.cluster import Cluster
from holdfast.wire import RETAIN_MS_MAX

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import ExitStack

    from holdfast.locks.transactions.handlers import HandlerWatch
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.testing.checker.delivery import Delivery, Role

type Action = Literal["call", "settle", "reconcile"]
type Arguments = tuple[tuple[Any, ...], dict[str, Any]]

BODY: Final = "the handler"
BOOK: Final = "book"

_EXECUTOR_THREADS: Final = ("asyncio_", "ThreadPoolExecutor")
"""The names of threads to which a handler may pass a call without its context. A mock server's threads have other names."""


async def resolve(value: Any) -> Any:
    """Return a value, or its result if it is awaitable."""
    return await value if inspect.isawaitable(value) else value


def run_blocking(work: Any) -> Any:
    """Return the result of a coroutine that does not suspend."""
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    work.close()
    raise TypeError("the handler is a blocking function, so reset and later must be too")


class _SuccessorCluster(Cluster):
    """An empty cluster whose fencing tokens continue above the tokens of `earlier`, so that a fenced database accepts them."""

    def __init__(self, earlier: _SuccessorCluster | None = None) -> None:
        super().__init__()
        if earlier is not None:
            self._node.raise_token_floor(earlier.read_last_token())

    def read_last_token(self) -> int:
        return self._node.query_table(lambda machine: machine.state.last_token)

    def read_key_state(self, key: str) -> str | None:
        closed = self._node.query_table(lambda machine: machine.lock(key)).closed
        return None if closed is None else closed.by


class Worker:
    """Runs the handler under test on a simulated cluster, and intercepts the handler's calls until `patches` is closed."""

    def __init__(self, handler: Any, call: Callable[[Any], object], patches: ExitStack) -> None:
        self._handler, self._call = handler, call
        inner = unwrap_once(handler)
        function = getattr(inner, ONCE_ATTRIBUTE, None)
        if not isinstance(function, OnceFunction):
            raise TypeError(
                f"{handler!r} is no `payment` or `once` handler; pass the decorated function itself"
            )
        self.function: OnceFunction = function
        self.is_async: bool = inspect.iscoroutinefunction(function.body)
        self.is_payment: bool = isinstance(function, PaymentFunction)
        self.can_look: bool = function.can_find
        self.has_lookup: bool = False
        """Whether `find` or `recover` is also asked about a key without a record, as the first scenario shows."""
        self.lookup_name: str = "find" if self.is_payment else "recover"
        self.cluster: _SuccessorCluster = _SuccessorCluster()
        self.delivery: Delivery | None = None
        self.databases: Databases = Databases()
        self.has_session: bool = False
        """Whether `act` commits for the handler: the session that it names, or a transaction in which it has written."""
        self.elapsed: float = 0.0
        """The virtual seconds of the current story, which `time.time` shows inside the handler."""
        self._leading = (inner.__self__,) if inspect.ismethod(inner) else ()
        self.parameter_names: list[str] = [*signature_of(function.body).parameters][
            len(self._leading) :
        ]
        self._own_client = getattr(inner, CLIENT_ATTRIBUTE)
        patches.callback(setattr, self._own_client, "__dict__", vars(self._own_client))
        replacements: dict[str, object] = {
            "body": self._wrap(function.body, BODY),
            "build_recover_call": self._wrap_builder(function.build_recover_call, self.lookup_name),
            "retain_ms": RETAIN_MS_MAX,  # so a record expires only in the moves that wait for that
        }
        if isinstance(function, PaymentFunction):
            replacements["build_book_call"] = self._wrap_builder(function.build_book_call, BOOK)
            replacements["begins_with_lookup"] = function.begins_with_lookup  # a call may change it
        self._replacements = replacements
        for name, value in replacements.items():
            patches.enter_context(mock.patch.object(function, name, value))
        self._patch_time(patches)
        # Its warnings would be about injected faults.
        patches.enter_context(
            mock.patch.object(logging.getLogger("holdfast"), "disabled", new=True)
        )

    def _patch_time(self, patches: ExitStack) -> None:
        """Patch `time.time` to return the simulated time, and patch the sleep functions to skip the handler's retry delays."""
        read_time, sleep, sleep_async = time.time, time.sleep, asyncio.sleep  # noqa: TID251 - the user's clock

        def shorten(seconds: float) -> float:
            run = None if running_grant.get(None) is None else self.delivery
            is_retry = run and run.has_injected and run.calls_after_fault <= OUTAGE_CALLS_MAX
            return 0 if is_retry else seconds

        replacements: dict[str, Callable[..., object]] = {
            "time.time": lambda: read_time() + self.elapsed * (running_grant.get(None) is not None),
            "time.sleep": lambda seconds: sleep(shorten(seconds)),
            "asyncio.sleep": lambda delay, result=None: sleep_async(shorten(delay), result),
        }
        # A module that is imported meanwhile may keep a replacement, even in a class.
        patches.callback(setattr, self, "elapsed", 0.0)
        for name, value in replacements.items():
            patches.enter_context(mock.patch(name, staticmethod(value)))

    async def end_transactions(self, *, commits: bool) -> None:
        """Commit or roll back the database transactions that the user's code has left open."""
        for each in self.databases.end_transactions(commits=commits):
            await resolve(each)

    # -- the cluster

    def restart(self) -> None:
        """Forget all that earlier scenarios have left in the cluster, the clock and the handler."""
        self.lose_records()
        self.elapsed = 0.0
        vars(self.function).update(self._replacements)

    def lose_records(self) -> None:
        """Replace the cluster with an empty one."""
        self.cluster = _SuccessorCluster(self.cluster)

    async def wait(self, seconds: float) -> None:
        """Let virtual time pass. No client is open, so no lease is renewed meanwhile."""
        self.elapsed += seconds
        if self.is_async:
            await self.cluster.advance(seconds)
        else:
            self.cluster.advance_sync(seconds)

    async def use_client(self, work: Callable[[Any], Any]) -> Any:
        """Call `work` with a new simulated client. Redirect the handler's own client too, in case the handler takes locks."""
        client: Any = self.cluster.connect() if self.is_async else self.cluster.connect_sync()
        self._own_client.__dict__ = vars(client)
        self._own_client.stand_in = client  # a Django project's client only passes calls on
        try:
            return await resolve(work(client))
        finally:
            await resolve(client.aclose() if self.is_async else client.close())

    # -- the handler

    def build_arguments(self) -> Arguments:
        """Return the arguments that the user's `call` function passes to the handler. Close any simulated client first."""
        calls: list[Arguments] = []
        remedy = "write call=lambda handler: handler(order)"
        try:
            inspect.signature(self._call).bind(None)
        except TypeError as error:
            raise TypeError(f"call must be a function with one parameter; {remedy}") from error
        try:
            result = self._call(lambda *args, **kwargs: calls.append((args, kwargs)))
        except ClientClosed as error:
            raise TypeError(f"call has used the real handler; {remedy}") from error
        if inspect.iscoroutine(result):
            result.close()
        if len(calls) != 1:
            raise TypeError(f"call must be a plain function that calls its argument once; {remedy}")
        return calls[0]

    def find_key(self, arguments: Arguments) -> str:
        """Return the lock key that the handler uses when it is called with `arguments`."""
        bound = self.function.bind_arguments((*self._leading, *arguments[0]), arguments[1])
        return next(iter(self.function.templates.render_keys(bound)))

    async def act(self, client: Any, action: Action, arguments: Arguments) -> object:
        """Call, settle or reconcile the handler, as `action` says. Then end its SQLAlchemy transactions, as its caller would."""
        function, (args, kwargs) = self.function, arguments
        bound = function.bind_arguments((*self._leading, *args), kwargs)
        selection = function.transaction.find_session(bound)
        watch = function.transaction.create_watch(bound)
        self.has_session = selection is not None
        try:
            with nullcontext() if watch is None else watch.watch():
                result = await self._perform(client, action, arguments)
        except BaseException:
            await self._end_as_caller(selection, watch, commits=False)
            raise
        await self._end_as_caller(selection, watch, commits=True)
        return result

    async def _perform(self, client: Any, action: Action, arguments: Arguments) -> object:
        args, kwargs = arguments
        if action == "settle":
            return await resolve(client.settle(self._handler, *args, **kwargs))
        if action == "reconcile":
            return await resolve(client.reconcile(self._handler))
        run_flow = flows.run_flow if self.is_async else blocking_flows.run_flow
        with self.function.begin_call((*self._leading, *args), kwargs, client) as flow:
            return await resolve(run_flow(flow, client))

    async def _end_as_caller(
        self, selection: Selection | None, watch: HandlerWatch | None, *, commits: bool
    ) -> None:
        orm = self.function.transaction.frameworks.sqlalchemy
        if orm and selection:
            selection.follow()
            await resolve(orm.end_transactions(selection.owners, commits=commits))
        for each in watch.end_written(commits=commits) if watch else ():
            self.has_session |= commits
            await resolve(each)

    def intercept(self, role: Role, name: str, request: functools.partial[Any]) -> Any:
        """Call a method of the fake provider or books. Faults are injected only into calls that the handler itself makes."""
        delivery, thread = self.delivery, threading.current_thread()
        is_own = running_grant.get(None) is not None or thread.name.startswith(_EXECUTOR_THREADS)
        if delivery is None or delivery.callback is None or delivery.open_calls or not is_own:
            return request()
        if role == "provider":
            delivery.requests.append((request.func, request.args, request.keywords))
        return delivery.make_call(role, name, request)

    def _wrap_builder(
        self, build: Callable[..., flows.Call], name: str
    ) -> Callable[..., flows.Call]:
        def build_wrapped(*given: Any) -> flows.Call:
            call = build(*given)
            outcome = given[-1] if name == BOOK else None
            return flows.Call(self._wrap(call.function, name, outcome), call.args, call.kwargs)

        return build_wrapped

    def _wrap(
        self, function: Callable[..., Any], name: str, outcome: object = None
    ) -> Callable[..., Any]:
        @functools.wraps(function)
        async def run_async(*args: Any, **kwargs: Any) -> Any:
            return await self._run_callback(
                name, outcome, lambda: resolve(function(*args, **kwargs))
            )

        @functools.wraps(function)
        def run(*args: Any, **kwargs: Any) -> Any:
            async def call() -> Any:
                return function(*args, **kwargs)

            return run_blocking(self._run_callback(name, outcome, call))

        return run_async if self.is_async else run

    async def _run_callback(
        self, name: str, outcome: object, call: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run the user's function `name` (the handler, its provider lookup or `book`) with fault injection."""
        delivery, grant = self.delivery, running_grant.get(None)
        if delivery is None or grant is None:
            raise Killed
        delivery.end_session = functools.partial(self.cluster.expire, grant)

        async def call_watched() -> Any:
            delivery.observer.note_start(name, outcome)
            with self.databases.watch(delivery.begin_statement):
                return await call()

        return await delivery.run_callback(name, call_watched)
