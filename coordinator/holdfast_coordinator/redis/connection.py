"""Command dispatch for one Redis client.

A failed request gets an error reply and leaves the connection open. `stream` handles the bytes and the order of requests.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Final

from holdfast.table.limits.definitions import Limits
from holdfast.table.state import State
from holdfast_coordinator.redis.commands import command_table
from holdfast_coordinator.redis.commands.arguments import (
    quote_argument,
    wrong_argument_count,
)
from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.handshake import (
    HANDSHAKE_COMMANDS,
    ClientConnectionState,
    describe_server,
)
from holdfast_coordinator.redis.protocol import (
    NULL_ARRAY,
    OK,
    ErrorReply,
    PushSequence,
    Reply,
    Response,
)
from holdfast_coordinator.redis.requests import (
    Command,
    PendingCommands,
    SharedRequestServices,
    convert_to_error_reply,
    run_command,
)
from holdfast_coordinator.redis.signals import (
    SIGNAL,
    LockName,
    ReleaseNotifier,
    lock_name_from_signal_key,
)
from holdfast_coordinator.redis.subscriptions import Subscriptions
from holdfast_coordinator.redis.transactions import TransactionState
from holdfast_coordinator.redis.view import KeyspaceView, WatchedKey, select_readable_names

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_UNCHECKED_BEFORE_EXEC: Final = frozenset({b"EVAL", b"EVALSHA", b"KEYS", b"SCAN"})
"""The commands that get no dry run when MULTI queues them, because they are too costly or depend on the lock table's contents."""

_EMPTY_TABLE: Final = State(Limits())


class CommandDispatcher:
    """The dispatcher of one Redis client's commands, which holds its transaction and subscription state.

    `respond` receives the responses to the requests in order, and `send` the subscription messages. The future `disconnected`
    completes when the connection closes.
    """

    def __init__(
        self,
        services: SharedRequestServices,
        notifier: ReleaseNotifier,
        handshake: ClientConnectionState,
        disconnected: asyncio.Future[None],
        respond: Callable[[Sequence[Response]], object],
        send: Callable[[Response], object],
    ) -> None:
        self._services = services
        self._notifier = notifier
        self._disconnected = disconnected
        self._respond = respond
        self.handshake: Final = handshake
        self.transaction: Final = TransactionState()
        self._pending: PendingCommands | None = None
        """The most recent commands that were run against the lock table."""
        self._blpop_task: asyncio.Task[None] | None = None
        self._subscriptions = Subscriptions(notifier, disconnected, send)
        self.has_quit = False
        self.writable: Final = asyncio.Event()
        """Cleared while the connection's write buffer is full, which delays the rest of a pipeline."""
        self.writable.set()

    def can_share_commit(self, request: list[bytes]) -> bool:
        """Return whether a request may be passed to `handle_requests` together with others of this kind."""
        return request[0].upper() not in _SERIAL_COMMANDS

    def handle_requests(self, requests: list[list[bytes]]) -> None:
        """Handle one request, or several that can share a commit. All earlier requests must have their responses."""
        name = requests[0][0].upper()
        if self.handshake.identity is None and name not in (b"AUTH", b"HELLO", b"QUIT"):
            self._respond([ErrorReply("NOAUTH Authentication required.")] * len(requests))
        elif name in _SERIAL_COMMANDS and (name == b"QUIT" or not self.transaction.is_open):
            try:
                _SERIAL_COMMANDS[name](self, requests[0])
            except Exception as error:  # noqa: BLE001 - an internal error fails only this request
                self._respond([convert_to_error_reply(error)])
        else:
            self._run([*map(self._prepare, requests)])

    def cancel_request(self) -> None:
        """Cancel the requests in progress, because the connection is being aborted."""
        if self._pending is not None:
            self._pending.abandon()
        if self._blpop_task is not None:
            self._blpop_task.cancel()

    def cancel_blpop(self) -> None:
        """End a pending BLPOP after the client has closed its side of the connection.

        The client has probably exited, and would otherwise consume a wake-up meant for a live waiter.
        """
        if self._blpop_task is not None and not self._blpop_task.done():
            self._blpop_task.cancel()
            self._respond([NULL_ARRAY])

    def _run(
        self,
        prepared: list[Command | Reply],
        on_replies: Callable[[list[Reply]], object] | None = None,
    ) -> None:
        caller = self.handshake.caller
        self._pending = PendingCommands(
            self._services, caller, prepared, on_replies or self._respond, self.writable
        )
        self._pending.begin()

    # -- commands on keys, and transactions --------------------------------------------------------------------------------

    def _prepare(self, request: list[bytes]) -> Command | Reply:
        """Return the command to run for a request, or its reply if that does not depend on the lock table."""
        name, transaction = request[0].upper(), self.transaction
        try:
            control = _TRANSACTION_COMMANDS.get(name)
            if control is not None and len(request) == 1:
                return control(transaction)
            if name == b"WATCH" and len(request) > 1:
                return ErrorReply("ERR WATCH inside MULTI is not allowed")
        except CommandError as error:  # as in Redis, these mistakes leave the transaction intact
            return convert_to_error_reply(error)
        try:
            if name == b"UNWATCH" and len(request) == 1 and not transaction.is_open:
                return transaction.unwatch()
            command = self._parse_command(name, request)
            if transaction.is_open and name not in _UNCHECKED_BEFORE_EXEC:
                self._refuse_early(command)
            return transaction.enqueue(command, request) if transaction.is_open else command
        except (CommandError, RequestRefused) as error:
            transaction.fail()
            if name == b"EXEC":
                transaction.reset()
                return ErrorReply(f"EXECABORT Transaction discarded because of: {error}")
            return convert_to_error_reply(error)

    def _refuse_early(self, command: Command) -> None:
        """Check `command` before MULTI queues it. Raise `RequestRefused` for a bad key name, size or missing permission.

        The check cannot wait for EXEC, because the phpredis client handles an error reply only while it queues commands.
        """
        services = self._services
        run_command(command, KeyspaceView(_EMPTY_TABLE, self.handshake.caller, services.unix_ms()))

    def _parse_command(self, name: bytes, request: list[bytes]) -> Command:
        if name in command_table.COMMANDS and name != b"SELECT":
            handler, arguments = command_table.find_handler(request), request[1:]
            return lambda view: handler(view, arguments)
        if name in (b"EVAL", b"EVALSHA") and len(request) >= 3:
            return partial(self._services.scripts.evaluate, request=request)
        if name == b"UNWATCH" and len(request) == 1:
            return lambda _view: OK  # EXEC has ended the watches before it runs
        if name in (b"EVAL", b"EVALSHA", b"WATCH", b"UNWATCH", *_TRANSACTION_COMMANDS):
            raise wrong_argument_count(name)
        if name in _SERIAL_COMMANDS:
            raise RequestRefused(
                f"REFUSED '{quote_argument(name)}' cannot be used in a transaction here"
            )
        raise command_table.unknown_command_error(name)

    def _watch(self, request: list[bytes]) -> None:
        names = _require_arguments(request)
        found: list[WatchedKey] = []

        def read_versions(view: KeyspaceView) -> Reply:
            found[:] = map(view.watch, names)
            return OK

        def store_versions(replies: list[Reply]) -> None:
            try:
                self._respond([self.transaction.add_watches(found)] if replies == [OK] else replies)
            except RequestRefused as refusal:
                self._respond([convert_to_error_reply(refusal)])

        self._run([read_versions], store_versions)

    def _manage_scripts(self, request: list[bytes]) -> None:
        self._run([partial(self._services.scripts.manage, arguments=_require_arguments(request))])

    def _handle_setup_command(self, request: list[bytes]) -> None:
        self._respond([self.handshake.handle_command(request[0].upper(), request[1:])])

    # -- health checks -----------------------------------------------------------------------------------------------------

    def _quit(self, _request: list[bytes]) -> None:
        self.has_quit = True
        self._respond([OK])

    def _ping(self, request: list[bytes]) -> None:
        reply = command_table.answer_ping(request[1:])
        if self._subscriptions and self.handshake.version == 2:
            reply = [b"pong", *(request[1:] or [b""])]
        self._check_quorum(lambda error: error or reply)

    def _describe_server(self, _request: list[bytes]) -> None:
        self._check_quorum(lambda error: describe_server(is_serving=error is None))

    def _check_quorum(self, build_reply: Callable[[Reply], Reply]) -> None:
        """Respond with `build_reply(None)` if this node can commit, and otherwise pass it the error.

        In doubt, a barrier decides. It outlasts a leader election, which therefore fails no health check.
        """
        if self._services.node.is_connected_to_quorum:
            self._respond([build_reply(None)])
        else:
            self._run([_wait_for_barrier], lambda errors: self._respond([build_reply(errors[0])]))

    # -- waiting for a lock ------------------------------------------------------------------------------------------------

    def _handle_blpop(self, request: list[bytes]) -> None:
        """Handle `BLPOP lock-signal:NAME seconds` by waiting for the lock to be free; 0 means no timeout."""
        if len(request) < 3:
            raise wrong_argument_count(b"blpop")
        _, signal, *others, seconds = request
        lock = lock_name_from_signal_key(signal)
        if lock is None or others:
            raise RequestRefused(
                "REFUSED this port serves locks, not lists; BLPOP is supported only for the signals of python-redis-lock"
            )
        self._blpop_task = asyncio.create_task(
            self._respond_when_free(signal, self._authorize_wait([lock]), _parse_timeout(seconds))
        )

    async def _respond_when_free(
        self, signal: bytes, lock: LockName, seconds: float | None
    ) -> None:
        is_free = await self._notifier.wait(lock, seconds, self._disconnected)
        self._respond([[signal, SIGNAL] if is_free else NULL_ARRAY])

    def _subscribe(self, request: list[bytes]) -> None:
        confirmations = self._subscriptions.add(_require_arguments(request), self._authorize_wait)
        self._respond([PushSequence(confirmations)])
        self._subscriptions.start_notifications()

    def _unsubscribe(self, request: list[bytes]) -> None:
        self._respond([PushSequence(self._subscriptions.remove(request[1:]))])

    def _authorize_wait(self, names: list[bytes]) -> LockName:
        caller = self.handshake.caller
        return caller.database, select_readable_names(caller.identity, names)


def _wait_for_barrier(view: KeyspaceView) -> None:
    view.needs_fresh_table = True


def _parse_timeout(text: bytes) -> float | None:
    """Parse a BLPOP timeout in seconds; 0 means no timeout and returns None."""
    digits = text.replace(b".", b"", 1)
    if not digits.isdigit() or len(digits) > 15:
        raise CommandError("ERR timeout is not a float or out of range")
    return float(text) or None


def _require_arguments(request: list[bytes]) -> list[bytes]:
    if len(request) < 2:
        raise wrong_argument_count(request[0])
    return request[1:]


_TRANSACTION_COMMANDS: Final[dict[bytes, Callable[[TransactionState], Command | Reply]]] = {
    b"MULTI": TransactionState.begin,
    b"EXEC": TransactionState.commit,
    b"DISCARD": TransactionState.discard,
}

_SERIAL_COMMANDS: Final[dict[bytes, Callable[[CommandDispatcher, list[bytes]], None]]] = {
    **dict.fromkeys(HANDSHAKE_COMMANDS, CommandDispatcher._handle_setup_command),
    b"QUIT": CommandDispatcher._quit,
    b"PING": CommandDispatcher._ping,
    b"INFO": CommandDispatcher._describe_server,
    b"BLPOP": CommandDispatcher._handle_blpop,
    b"SUBSCRIBE": CommandDispatcher._subscribe,
    b"UNSUBSCRIBE": CommandDispatcher._unsubscribe,
    b"SCRIPT": CommandDispatcher._manage_scripts,
    b"WATCH": CommandDispatcher._watch,
}
"""The handlers of the commands that run alone, because they wait or change the state of the connection."""
