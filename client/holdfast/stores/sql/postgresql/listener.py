"""A PostgreSQL LISTEN connection that wakes a client's waiters when locks are released.

Notifications are only an optimization: while the connection is down, waiters poll. The listener uses the engine's settings.
Behind a pooler it needs `?direct=` with the server's address, because LISTEN would otherwise stay on a shared connection.
psycopg cannot listen on the proactor event loop, which is the default of Windows, so waiters on that loop always poll.
The connection is tested regularly, under a deadline, and is closed when nobody waits.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

import psycopg

from holdfast.runtime.late_threads import call_on_thread, connect_with_lookup
from holdfast.runtime.logs import log
from holdfast.runtime.root_spans import suppress_root_spans
from holdfast.stores.listener import Listener
from holdfast.stores.sql.connections.borrowing import choose_caller
from holdfast.stores.sql.postgresql.borrowing import read_connection_parameters
from holdfast.stores.sql.postgresql.notify import CHANNEL

if TYPE_CHECKING:
    from sqlalchemy import Engine

    from holdfast.runtime.clock import Clock
    from holdfast.stores.sql.connections.deadlines import DeadlineEnforcer
    from holdfast.stores.waiting import WaiterWakeups


REVIEW_SECONDS: Final = 10.0
"""The time between two tests of the connection."""


class NotificationListener(Listener):
    """The receiver of PostgreSQL wake-up notifications."""

    errors = psycopg.Error, OSError, RuntimeError  # the last if no thread can look the host up

    def __init__(
        self,
        arguments: dict[str, Any],
        enforcer: DeadlineEnforcer,
        wakes: WaiterWakeups,
        clock: Clock,
        given: Engine | None = None,
    ) -> None:
        """Create a listener that will connect with the `psycopg.connect` `arguments`, or with the settings of engine `given`."""
        super().__init__("PostgreSQL LISTEN", wakes, clock)
        self._arguments = arguments
        self._enforcer = enforcer
        self._given = given
        self._is_needed = False

    async def ensure_listening(self) -> bool:
        """Start listening if necessary, and return whether notifications are being received."""
        if isinstance(asyncio.get_running_loop(), getattr(asyncio, "ProactorEventLoop", ())):
            return False
        return await super().ensure_listening()

    async def _listen(self) -> None:
        """Deliver notifications until nobody waits or the connection breaks. Behind a pooler, give up for good."""
        arguments = self._arguments
        if self._given is not None:
            call_given = choose_caller(self._given, self._enforcer.call_driver)
            with suppress_root_spans():
                arguments = arguments | await call_on_thread(
                    call_given, read_connection_parameters, self._given
                )
        connection = await connect_with_lookup(
            lambda: psycopg.AsyncConnection.connect(**arguments, autocommit=True)
        )
        # psycopg itself reads the notifications that arrive during a query.
        connection.add_notify_handler(lambda message: self._wake(message.payload))
        deadline = self._enforcer.watch(connection, connection.fileno())
        try:
            with deadline, suppress_root_spans():
                if is_direct := await _bypasses_pooler(connection):
                    await connection.execute(f"LISTEN {CHANNEL}")
            self._note_attempt(is_listening=is_direct)
            if not is_direct:
                log.info(
                    "LISTEN is unavailable behind a pooler, so waiters poll; add ?direct=host:port with the server's own address"
                )
                return
            while await self._deliver_for_a_while(connection):
                with deadline, suppress_root_spans():
                    await connection.execute("SELECT")
            self._is_listening, self._task = False, None
            self._connect_attempted.clear()
        finally:
            self._enforcer.forget(connection)
            await connection.close()

    async def _deliver_for_a_while(self, connection: psycopg.AsyncConnection[Any]) -> bool:
        """Deliver notifications for `REVIEW_SECONDS`, and return whether the client had a waiter in that time."""
        # psycopg's own `notifies` takes several turns of the loop for each one, and every client receives all of them.
        loop, pgconn, socket = asyncio.get_running_loop(), connection.pgconn, connection.fileno()
        broken: asyncio.Future[None] = loop.create_future()

        def deliver() -> None:
            try:
                pgconn.consume_input()
            except psycopg.Error as error:
                loop.remove_reader(socket)
                broken.set_exception(error)
            while message := pgconn.notifies():
                self._wake(message.extra)

        self._is_needed = False
        loop.add_reader(socket, deliver)
        try:
            deliver()
            if (await asyncio.wait([broken], timeout=REVIEW_SECONDS))[0]:
                broken.result()
        finally:
            loop.remove_reader(socket)
        return self._is_needed or bool(self._wakes.by_number)

    def _wake(self, payload: str | bytes) -> None:
        if payload.isascii() and payload.isdigit():
            self._is_needed |= int(payload) in self._wakes.by_number
            self._wakes.wake(int(payload))


async def _bypasses_pooler(connection: psycopg.AsyncConnection[Any]) -> bool:
    """Return whether a connection bypasses any pooler, which would report a made-up backend process id."""
    cursor = await connection.execute("SELECT pg_backend_pid()")
    return await cursor.fetchone() == (connection.info.backend_pid,)
