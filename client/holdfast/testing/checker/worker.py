"""Runs a user's handler for one step of a scenario, as a worker process would."""

from __future__ import annotations

import contextlib
import logging
from typing import TYPE_CHECKING, Any, Literal
from unittest import mock

from holdfast.api.blocking import flows as blocking_flows
from holdfast.locks.acquiring import flows
from holdfast.testing.checker.awaiting import resolve
from holdfast.testing.checker.databases import Databases
from holdfast.testing.checker.handler_clock import HandlerClock
from holdfast.testing.checker.interception import Interceptor
from holdfast.testing.checker.store import SimulatedStore
from holdfast.wire import RETAIN_MS_MAX

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast.locks.transactions.handlers import HandlerWatch
    from holdfast.locks.transactions.sqlalchemy.selection import Selection
    from holdfast.testing.checker.handler import Arguments, Handler

type Action = Literal["call", "settle", "reconcile"]


class Worker:
    """Calls, settles or reconciles the handler under test, on a simulated store and clock. Use it only inside `simulate`."""

    def __init__(self, handler: Handler) -> None:
        self.handler: Handler = handler
        self.store: SimulatedStore = SimulatedStore(handler.client, is_async=handler.is_async)
        self.databases: Databases = Databases()
        self.interceptor: Interceptor = Interceptor(handler, self.store, self.databases)
        self._clock = HandlerClock(self.interceptor.is_retrying)
        self.has_lookup: bool = False
        """Whether `find` or `recover` is also asked about a key without a record, as the first scenario shows."""
        self.has_session: bool = False
        """Whether `act` commits for the handler: the session that it names, or a transaction in which it has written."""

    @contextlib.contextmanager
    def simulate(self) -> Iterator[None]:
        """Take over the handler, its client and its clock inside the `with` block."""
        # Its warnings would be about injected faults.
        silence_log = mock.patch.object(logging.getLogger("holdfast"), "disabled", new=True)
        with self.store.borrow_real_client(), self._clock.patch_time(), silence_log:
            try:
                self._redirect_to_new_copy()
                yield
            finally:
                self.handler.function.redirect_calls(None)

    def restart(self) -> None:
        """Forget all that earlier scenarios have left in the cluster, the clock and the handler."""
        self.store.lose_records()
        self._clock.reset()
        self._redirect_to_new_copy()

    def _redirect_to_new_copy(self) -> None:
        """Let a copy of the handler's function take all calls, including those that the user's own code makes."""
        function = self.handler.function
        # With the longest retention, a record expires only in the moves that wait for that.
        function.redirect_calls(function.build_copy(self.interceptor.wrap_callback, RETAIN_MS_MAX))

    async def wait(self, seconds: float) -> None:
        """Let virtual time pass, for the handler and for the store."""
        self._clock.advance(seconds)
        await self.store.advance(seconds)

    async def end_transactions(self, *, commits: bool) -> None:
        """Commit or roll back the database transactions that the user's code has left open."""
        for each in self.databases.end_transactions(commits=commits):
            await resolve(each)

    async def act(self, client: Any, action: Action, arguments: Arguments) -> object:
        """Call, settle or reconcile the handler, as `action` says. Then end its SQLAlchemy transactions, as its caller would."""
        function, bound = self.handler.function, self.handler.bind(arguments)
        selection = function.transaction.find_session(bound)
        watch = function.transaction.create_watch(bound)
        self.has_session = selection is not None
        try:
            with contextlib.nullcontext() if watch is None else watch.watch():
                result = await self._perform(client, action, arguments)
        except BaseException:
            await self._end_as_caller(selection, watch, commits=False)
            raise
        await self._end_as_caller(selection, watch, commits=True)
        return result

    async def _perform(self, client: Any, action: Action, arguments: Arguments) -> object:
        handler, (args, kwargs) = self.handler, arguments
        if action == "settle":
            return await resolve(client.settle(handler.decorated, *args, **kwargs))
        if action == "reconcile":
            return await resolve(client.reconcile(handler.decorated))
        run_flow = flows.run_flow if handler.is_async else blocking_flows.run_flow
        with handler.function.begin_call((*handler.leading, *args), kwargs, client) as flow:
            return await resolve(run_flow(flow, client))

    async def _end_as_caller(
        self, selection: Selection | None, watch: HandlerWatch | None, *, commits: bool
    ) -> None:
        orm = self.handler.function.transaction.frameworks.sqlalchemy
        if orm and selection:
            selection.follow()
            await resolve(orm.end_transactions(selection.owners, commits=commits))
        for each in watch.end_written(commits=commits) if watch else ():
            self.has_session |= commits
            await resolve(each)
