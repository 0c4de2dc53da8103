"""Command dispatch, transactions and subscriptions for one Redis client.

A failed request gets an error reply and leaves the connection open. Client data is never logged. `stream` handles the bytes
and the order of requests.
"""

from __future__ import annotations

import asyncio
import traceback
from functools import partial
from typing import TYPE_CHECKING, Final, cast

import structlog

from holdfast_coordinator.redis import commands
from holdfast_coordinator.redis.handshake import HANDSHAKE_COMMANDS, ClientConnectionState
from holdfast_coordinator.redis.protocol import (
    NULL_ARRAY,
    OK,
    ErrorReply,
    PushSequence,
    Reply,
    Response,
    StatusReply,
)
from holdfast_coordinator.redis.requests import (
    PendingRequest,
    ReplyCallback,
    Request,
    SharedRequestServices,
)
from holdfast_coordinator.redis.scripts import run_script
from holdfast_coordinator.redis.signals import ReleaseNotifier, lock_name_from_signal_key
from holdfast_coordinator.redis.subscriptions import Subscriptions
from holdfast_coordinator.redis.view import CommandError, KeyspaceView, require_readable_key

if TYPE_CHECKING:
    from collections.abc import Callable


_log = structlog.get_logger("holdfast.redis")

TRANSACTION_COMMANDS_MAX: Final = 64
WATCHED_KEYS_MAX: Final = 64


class DeferredResponse:
    """A marker that a command handler returns when its response will be sent asynchronously."""


DEFERRED: Final = DeferredResponse()


class CommandDispatcher:
    """The dispatcher of one Redis client's commands, which holds its transaction and subscription state.

    `respond` receives the response to each request, and `send` the subscription messages. The future `disconnected`
    completes when the connection closes.
    """

    def __init__(
        self,
        requests: SharedRequestServices,
        notifier: ReleaseNotifier,
        handshake: ClientConnectionState,
        disconnected: asyncio.Future[None],
        respond: Callable[[Response], object],
        send: Callable[[Response], object],
    ) -> None:
        self._requests = requests
        self._scripts = requests.scripts
        self._notifier = notifier
        self._disconnected = disconnected
        self._respond = respond
        self.handshake: Final = handshake
        self._current_request: PendingRequest | None = None
        """The most recent request that was run against the lock table."""
        self._blpop_task: asyncio.Task[None] | None = None
        self._queued: list[list[bytes]] | None = None
        self._has_queue_error = False
        """Whether a command was rejected while queueing, so that EXEC must abort the transaction."""
        self._watched: dict[bytes, int | None] = {}
        self._subscriptions = Subscriptions(notifier, disconnected, send)
        self.has_quit = False
        self._command = b""
        """The command name of the most recent request, for the error log."""

    def handle_request(self, request: list[bytes]) -> None:
        """Handle one request; the previous request must already have its response."""
        try:
            answer = self._dispatch(request)
        except Exception as error:  # noqa: BLE001 - an internal error fails only this request
            self._respond_with_error(error)
        else:
            if not isinstance(answer, DeferredResponse):
                self._respond(answer)
                if self._subscriptions.has_new_channels:
                    self._subscriptions.start_notifications()

    def cancel_request(self) -> None:
        """Cancel the request in progress, because the connection is being aborted."""
        if self._current_request is not None:
            self._current_request.abandon()
        if self._blpop_task is not None:
            self._blpop_task.cancel()

    def cancel_blpop(self) -> None:
        """End a pending BLPOP after the client has closed its side of the connection.

        The client has probably exited, and would otherwise consume a wake-up meant for a live waiter.
        """
        if self._blpop_task is not None and not self._blpop_task.done():
            self._blpop_task.cancel()
            self._respond(NULL_ARRAY)

    def _dispatch(self, request: list[bytes]) -> Response | DeferredResponse:
        name = self._command = request[0].upper()
        if self.handshake.identity is None and name not in (b"AUTH", b"HELLO", b"QUIT"):
            raise CommandError("NOAUTH Authentication required.")
        if self._queued is not None and name not in _UNQUEUED_COMMANDS:
            return self._queue_transaction_command(self._queued, request)
        handler = _CONNECTION_COMMANDS.get(name)
        if handler is not None:
            return handler(self, request[1:])
        if name in HANDSHAKE_COMMANDS:
            return self.handshake.handle_command(name, request[1:])
        return self._start_request(partial(commands.execute_command, arguments=request))

    def _start_request(
        self, request: Request, done: ReplyCallback | None = None
    ) -> DeferredResponse:
        caller = self.handshake.caller
        self._current_request = run = PendingRequest(
            self._requests, caller, request, done or self._respond, self._respond_with_error
        )
        run.begin()
        return DEFERRED

    def _respond_with_error(self, error: Exception) -> None:
        self._respond(self._to_error_reply(error))

    def _to_error_reply(self, error: Exception) -> ErrorReply:
        if isinstance(error, CommandError):
            if self._queued is not None:
                self._has_queue_error = True
            return ErrorReply(str(error))
        lines = traceback.format_tb(error.__traceback__)
        _log.error(
            "request_failed",
            error=type(error).__name__,
            traceback="".join(lines),
            command=commands.quote_argument(self._command)
            if self._command.upper() in commands.COMMANDS
            else "other",
        )
        return ErrorReply(
            "ERR internal error (see the node's log); whether the request took effect is unknown"
        )

    def _ping(self, arguments: list[bytes]) -> Reply:
        if self._subscriptions and self.handshake.version == 2:
            return [b"pong", *(arguments or [b""])]
        return arguments[0] if arguments else StatusReply("PONG")

    def _quit(self, _arguments: list[bytes]) -> Reply:
        self.has_quit = True
        return OK

    def _handle_blpop(self, arguments: list[bytes]) -> DeferredResponse:
        """Handle `BLPOP lock-signal:NAME seconds` by waiting for the lock to be free; 0 means no timeout."""
        signal, seconds = commands.require_argument_count(arguments, 2, "blpop")
        lock = lock_name_from_signal_key(signal)
        if lock is None:
            raise CommandError(
                "ERR this port serves locks, not lists; BLPOP is supported only for the signals of python-redis-lock"
            )
        key = require_readable_key(self.handshake.caller.identity, lock)
        self._blpop_task = asyncio.create_task(
            self._respond_when_free(signal, key, _parse_timeout(seconds))
        )
        return DEFERRED

    async def _respond_when_free(self, signal: bytes, key: str, seconds: float | None) -> None:
        is_free = await self._notifier.wait(key, seconds, self._disconnected)
        self._respond([signal, b"1"] if is_free else NULL_ARRAY)

    def _subscribe(self, arguments: list[bytes]) -> Response:
        identity = self.handshake.caller.identity
        channels = _require_min_arguments(arguments, 1, "subscribe")
        return PushSequence(
            self._subscriptions.add(channels, lambda lock: require_readable_key(identity, lock))
        )

    def _unsubscribe(self, arguments: list[bytes]) -> Response:
        return PushSequence(self._subscriptions.remove(arguments))

    # -- scripts -----------------------------------------------------------------------------------------------------------

    def _eval(self, arguments: list[bytes]) -> DeferredResponse:
        return self._start_script(
            arguments, self._scripts.load(_require_min_arguments(arguments, 2, "eval")[0])
        )

    def _evalsha(self, arguments: list[bytes]) -> DeferredResponse:
        return self._start_script(arguments, _require_min_arguments(arguments, 2, "evalsha")[0])

    def _start_script(self, arguments: list[bytes], digest: bytes) -> DeferredResponse:
        script = self._scripts.find(digest)
        count = commands.parse_integer(arguments[1])
        if not 0 <= count <= len(arguments) - 2:
            raise CommandError(
                "ERR Number of keys can't be greater than number of args, or negative"
            )
        keys, rest = arguments[2 : 2 + count], arguments[2 + count :]
        return self._start_request(partial(run_script, script, keys=keys, arguments=rest))

    def _handle_script_command(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        match option, arguments[1:]:
            case b"LOAD", [script]:
                return self._scripts.load(script)
            case b"EXISTS", [_, *_]:
                return [int(self._scripts.has(digest)) for digest in arguments[1:]]
            case b"FLUSH", _:
                self._scripts.flush()
                return OK
        raise CommandError(f"ERR SCRIPT {commands.quote_argument(option)} is not supported here")

    # -- transactions ------------------------------------------------------------------------------------------------------

    def _watch(self, arguments: list[bytes]) -> DeferredResponse:
        names = _require_min_arguments(arguments, 1, "watch")
        if self._queued is not None:
            raise CommandError("ERR WATCH inside MULTI is not allowed")
        if len(self._watched) + len(names) > WATCHED_KEYS_MAX:
            raise CommandError(f"ERR at most {WATCHED_KEYS_MAX} keys can be watched")

        def done(found: Reply) -> None:
            self._watched = {**cast("dict[bytes, int | None]", found), **self._watched}
            self._respond(OK)

        return self._start_request(
            lambda view: {name: _fence_for_watch(view, name) for name in names}, done
        )

    def _unwatch(self, _arguments: list[bytes]) -> Reply:
        self._watched = {}
        return OK

    def _multi(self, _arguments: list[bytes]) -> Reply:
        if self._queued is not None:
            raise CommandError("ERR MULTI calls can not be nested")
        self._queued, self._has_queue_error = [], False
        return OK

    def _queue_transaction_command(self, queued: list[list[bytes]], request: list[bytes]) -> Reply:
        if request[0].upper() not in commands.COMMANDS:
            raise CommandError(
                f"ERR '{commands.quote_argument(request[0])}' cannot be used in a transaction here"
            )
        if len(queued) >= TRANSACTION_COMMANDS_MAX:
            raise CommandError(
                f"ERR a transaction has at most {TRANSACTION_COMMANDS_MAX} requests; split it"
            )
        queued.append(request)
        return StatusReply("QUEUED")

    def _discard(self, _arguments: list[bytes]) -> Reply:
        if self._queued is None:
            raise CommandError("ERR DISCARD without MULTI")
        self._queued, self._watched = None, {}
        return OK

    def _exec(self, _arguments: list[bytes]) -> DeferredResponse:
        queued, watched = self._queued, self._watched
        if queued is None:
            raise CommandError("ERR EXEC without MULTI")
        self._queued, self._watched = None, {}
        if self._has_queue_error:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")

        def transaction(view: KeyspaceView) -> Reply:
            if any(_fence_for_watch(view, name) != before for name, before in watched.items()):
                return NULL_ARRAY
            return [commands.execute_command(view, request) for request in queued]

        return self._start_request(transaction)


def _fence_for_watch(view: KeyspaceView, name: bytes) -> int | None:
    """Return the version of a key for WATCH: the fencing token of its hold, or None if the key is free."""
    lock = view.get(name)
    return None if lock is None else lock.fence or 0


def _parse_timeout(text: bytes) -> float | None:
    """Parse a BLPOP timeout in seconds; 0 means no timeout and returns None."""
    digits = text.replace(b".", b"", 1)
    if not digits.isdigit() or len(digits) > 15:
        raise CommandError("ERR timeout is not a float or out of range")
    return float(text) or None


def _require_min_arguments(arguments: list[bytes], count: int, command: str) -> list[bytes]:
    if len(arguments) < count:
        raise CommandError(f"ERR wrong number of arguments for '{command}' command")
    return arguments


_CONNECTION_COMMANDS: Final[
    dict[bytes, Callable[[CommandDispatcher, list[bytes]], Response | DeferredResponse]]
] = {
    b"PING": CommandDispatcher._ping,
    b"QUIT": CommandDispatcher._quit,
    b"BLPOP": CommandDispatcher._handle_blpop,
    b"SUBSCRIBE": CommandDispatcher._subscribe,
    b"UNSUBSCRIBE": CommandDispatcher._unsubscribe,
    b"EVAL": CommandDispatcher._eval,
    b"EVALSHA": CommandDispatcher._evalsha,
    b"SCRIPT": CommandDispatcher._handle_script_command,
    b"WATCH": CommandDispatcher._watch,
    b"UNWATCH": CommandDispatcher._unwatch,
    b"MULTI": CommandDispatcher._multi,
    b"DISCARD": CommandDispatcher._discard,
    b"EXEC": CommandDispatcher._exec,
}
"""The handlers of the commands that depend on connection state, such as transactions and subscriptions."""

_UNQUEUED_COMMANDS: Final = frozenset(
    {b"MULTI", b"EXEC", b"DISCARD", b"WATCH", b"QUIT", b"HELLO", b"AUTH"}
)
