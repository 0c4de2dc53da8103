"""Passes the calls of the handler's functions, and their calls of fakes and databases, to the running `Delivery`."""

from __future__ import annotations

import contextlib
import functools
import threading
from typing import TYPE_CHECKING, Any, Final

from holdfast.locks.grant import running_grant
from holdfast.testing.checker.awaiting import resolve, run_blocking
from holdfast.testing.checker.delivery import OUTAGE_CALLS_MAX, Killed

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from holdfast.once.function import CallbackRole
    from holdfast.testing.checker.databases import Databases
    from holdfast.testing.checker.delivery import Delivery, Role
    from holdfast.testing.checker.handler import Handler
    from holdfast.testing.checker.store import SimulatedStore

BODY: Final = "the handler"
BOOK: Final = "book"

_EXECUTOR_THREADS: Final = ("asyncio_", "ThreadPoolExecutor")
"""The names of threads to which a handler may pass a call without its context. A mock server's threads have other names."""


class Interceptor:
    """Connects the user's code to the delivery that is running, which records each call and injects its fault."""

    def __init__(self, handler: Handler, store: SimulatedStore, databases: Databases) -> None:
        self._names = {"body": BODY, "lookup": handler.lookup_name, "book": BOOK}
        self._is_async = handler.is_async
        self._store = store
        self._databases = databases
        self._delivery: Delivery | None = None

    @contextlib.contextmanager
    def report_to(self, delivery: Delivery) -> Iterator[None]:
        """Pass the intercepted calls to `delivery` inside the `with` block."""
        self._delivery = delivery
        try:
            yield
        finally:
            self._delivery = None

    def is_retrying(self) -> bool:
        """Return whether the handler has met its fault, and may still be retrying the provider."""
        delivery = self._delivery
        if delivery is None or not delivery.has_injected:
            return False
        return delivery.calls_after_fault <= OUTAGE_CALLS_MAX

    def call_fake(self, role: Role, name: str, request: functools.partial[Any]) -> Any:
        """Call a method of the fake provider or books. Faults are injected only into calls that the handler itself makes."""
        delivery, thread = self._delivery, threading.current_thread()
        is_own = running_grant.get(None) is not None or thread.name.startswith(_EXECUTOR_THREADS)
        if delivery is None or delivery.callback is None or delivery.open_calls or not is_own:
            return request()
        if role == "provider":
            delivery.requests.append((request.func, request.args, request.keywords))
        return delivery.make_call(role, name, request)

    def wrap_callback(
        self, function: Callable[..., Any], role: CallbackRole, outcome: object
    ) -> Callable[..., Any]:
        """Return a function that runs one of the handler's functions with fault injection. `outcome` is the argument of `book`."""
        name = self._names[role]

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

        return run_async if self._is_async else run

    async def _run_callback(
        self, name: str, outcome: object, call: Callable[[], Awaitable[Any]]
    ) -> Any:
        """Run the user's function `name` (the handler, its provider lookup or `book`) with fault injection."""
        delivery, grant = self._delivery, running_grant.get(None)
        if delivery is None or grant is None:
            raise Killed
        delivery.end_session = functools.partial(self._store.cluster.expire, grant)

        async def call_watched() -> Any:
            delivery.observer.note_start(name, outcome)
            with self._databases.watch(delivery.begin_statement):
                return await call()

        return await delivery.run_callback(name, call_watched)
