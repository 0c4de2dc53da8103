"""Pipelines in which the scripts that become ready in one turn of the event loop share a round trip.

Each caller still has a script of its own, and gets its own response. A batch leaves in the next turn, on a connection of its
own, so it waits neither for company nor for an earlier batch.

Invariants:
* A batch repeats nothing. A script that had no effect is handed back, and its caller sends it alone, with the usual handling
  of missing scripts, redirections and demoted servers.
* A caller that is cancelled before its batch is sent is left out. If it is cancelled later, its response is dropped. A batch
  is cancelled with its last caller.
* A connection stays open only after a result of every script.
"""

from __future__ import annotations

import asyncio
import math
from contextvars import Context
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
from redis.exceptions import NoScriptError, RedisError, ResponseError

from holdfast.errors import ClientClosed
from holdfast.runtime.background import BackgroundTasks, raise_if_cancelled
from holdfast.stores.connection.transport import NotSent
from holdfast.stores.redis.connections import CommandRejected, classify_script_error

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

SCRIPTS_PER_BATCH_MAX: Final = 32
"""Half of a client's places, so that Redis runs one batch while the client handles the responses to the other."""

type Outcome = dict[str, Any] | Exception | None
"""A script's result, its error, or None if it had no effect. Any error but `NotSent` leaves the effect unknown."""
type Exchange = Callable[[Any], Awaitable[Any]]
"""A function that sends commands on the connection that it is given, and reads their responses."""


class _Call(NamedTuple):
    command: bytes
    outcome: asyncio.Future[Outcome]

    def resolve(self, outcome: Outcome) -> None:
        if not self.outcome.done():
            self.outcome.set_result(outcome)


class Batches:
    """The batches of one client on one event loop. `run_on_connection` lends a connection to an exchange."""

    def __init__(self, run_on_connection: Callable[[Exchange], Awaitable[Any]]) -> None:
        self._run_on_connection = run_on_connection
        self._tasks = BackgroundTasks()
        self._latest: _Batch | None = None

    async def execute(self, command: bytes) -> Outcome:
        """Send a packed script with the others of this turn, and return its outcome."""
        call = _Call(command, asyncio.get_running_loop().create_future())
        batch = self._latest
        if batch is None or not batch.join(call):
            batch = self._latest = _Batch(call)
            batch.start(self._tasks, self._run_on_connection)
        try:
            return await call.outcome
        except asyncio.CancelledError:
            batch.cancel_if_abandoned()
            raise

    async def aclose(self) -> None:
        """Cancel the batches that are still under way, and wait until they have ended."""
        self._tasks.cancel_all()
        await self._tasks.wait_for_all()


class _Batch:
    """The calls that share one round trip, and the task that makes it."""

    _task: asyncio.Task[None]

    def __init__(self, first: _Call) -> None:
        self._calls = [first]
        self._is_open = True

    def join(self, call: _Call) -> bool:
        """Add a call, unless the batch is full or has left. Return whether it was added."""
        has_room = self._is_open and len(self._calls) < SCRIPTS_PER_BATCH_MAX
        if has_room:
            self._calls.append(call)
        return has_room

    def start(
        self, tasks: BackgroundTasks, run_on_connection: Callable[[Exchange], Awaitable[Any]]
    ) -> None:
        self._task = tasks.spawn(self._run(run_on_connection), "batch of Redis scripts")
        # Unlike a `finally`, this also runs if the task is cancelled before its first step.
        self._task.add_done_callback(self._fail_unanswered, context=Context())

    def cancel_if_abandoned(self) -> None:
        if all(call.outcome.done() for call in self._calls):
            self._is_open = False
            self._task.cancel()

    def _fail_unanswered(self, _: object) -> None:
        self._is_open = False
        if self._task.cancelled() or self._task.exception():
            self._resolve_rest(ConnectionError("the batch was interrupted"))

    def _resolve_rest(self, outcome: Outcome) -> None:
        for call in self._calls:
            call.resolve(outcome)

    async def _run(self, run_on_connection: Callable[[Exchange], Awaitable[Any]]) -> None:
        self._is_open = False
        try:
            await run_on_connection(self._exchange)
        except CommandRejected, ClientClosed:  # before anything was sent
            self._resolve_rest(None)
        except (NotSent, RedisError, OSError) as error:
            self._resolve_rest(error)

    async def _exchange(self, connection: Any) -> None:
        raise_if_cancelled()  # redis-py can swallow a cancellation
        calls = [call for call in self._calls if not call.outcome.done()]
        await connection.send_packed_command(b"".join([call.command for call in calls]))
        raise_if_cancelled()
        is_clean = True
        async with asyncio.timeout(connection.socket_timeout):  # cheaper than one for each response
            for call in calls:
                outcome = await _read_outcome(connection)
                is_clean &= isinstance(outcome, dict)
                call.resolve(outcome)
        if not is_clean:
            await connection.disconnect(nowait=True)


async def _read_outcome(connection: Any) -> Outcome:
    """Read the response to one script. Raise only an error of the connection, after which no further response can be read."""
    try:
        response = await connection.read_response(
            disable_decoding=True, timeout=math.inf, disconnect_on_error=False
        )
    except RedisError as error:
        if isinstance(error, NoScriptError) or classify_script_error(error):
            return None
        if isinstance(error, ResponseError):
            return error
        raise
    try:
        found: dict[str, Any] = msgspec.json.decode(connection.encoder.decode(response))
    except ValueError as error:
        return error
    return None if "refused" in found else found
