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

from holdfast.table.operations import Acquire
from holdfast_coordinator.redis.commands import COMMANDS, exactly, execute, integer, release, shown
from holdfast_coordinator.redis.handshake import ASKED, Introduction
from holdfast_coordinator.redis.protocol import (
    NO_ARRAY,
    OK,
    Answer,
    Failure,
    Reply,
    RequestReader,
    Several,
    Status,
)
from holdfast_coordinator.redis.requests import Done, Request, Requests, Run
from holdfast_coordinator.redis.scripts import run_script
from holdfast_coordinator.redis.signals import Signals, lock_of
from holdfast_coordinator.redis.subscriptions import Subscriptions
from holdfast_coordinator.redis.view import CommandError, View, visible_key

if TYPE_CHECKING:
    from collections.abc import Callable

    from holdfast.table.outcomes import Outcome
    from holdfast_coordinator.node.types import Unknown
    from holdfast_coordinator.redis.request_batcher import Call
    from holdfast_coordinator.redis.view import Caller

_log = structlog.get_logger("holdfast.redis")

TRANSACTION_COMMANDS_MAX: Final = 64
WATCHED_KEYS_MAX: Final = 64


class Later:
    """A marker that a command handler returns when its response will be sent asynchronously."""


LATER: Final = Later()


class Client:
    """The dispatcher of one Redis client's commands, which holds its transaction and subscription state.

    `respond` receives the response to each request, and `send` the subscription messages. The future `disconnected`
    completes when the connection closes.
    """

    def __init__(
        self,
        requests: Requests,
        signals: Signals,
        introduction: Introduction,
        gone: asyncio.Future[None],
        answered: Callable[[Answer], object],
        send: Callable[[Answer], object],
    ) -> None:
        self._requests = requests
        self._scripts = requests.scripts
        self._signals = signals
        self._gone = gone
        self._answered = answered
        self.introduction: Final = introduction
        self.run: Run | Call | None = None
        """The most recent request that was run against the lock table."""
        self._waiting: asyncio.Task[None] | None = None
        self._queued: list[list[bytes]] | None = None
        self._is_spoiled = False
        """Whether a command was rejected while queueing, so that EXEC must abort the transaction."""
        self._watched: dict[bytes, int | None] = {}
        self._subscriptions = Subscriptions(signals, gone, send)
        self.has_quit = False
        self._command = b""
        """The command name of the most recent request, for the error log."""

    def ask(self, request: list[bytes]) -> None:
        """Handle one request; the previous request must already have its response."""
        try:
            answer = self._answer(request)
        except Exception as error:  # noqa: BLE001 - an internal error fails only this request
            self._failed(error)
        else:
            if not isinstance(answer, Later):
                self._answered(answer)
                if self._subscriptions.is_due:
                    self._subscriptions.start_notifications()

    def end(self) -> None:
        """Cancel the request in progress, because the connection is being aborted."""
        if self.run is not None:
            self.run.abandon()
        if self._waiting is not None:
            self._waiting.cancel()

    def wait_no_more(self) -> None:
        """End a pending BLPOP after the client has closed its side of the connection.

        The client has probably exited, and would otherwise consume a wake-up meant for a live waiter.
        """
        if self._waiting is not None and not self._waiting.done():
            self._waiting.cancel()
            self._answered(NO_ARRAY)

    @property
    def ordinary(self) -> Caller | None:
        """The caller if this connection's requests may use the fast path, otherwise None."""
        introduction = self.introduction
        if (
            self._queued is not None
            or self.has_quit
            or self._requests.has_rates
            or introduction.identity is None
        ):
            return None
        caller = introduction.caller
        return caller if caller.may_all else None

    def refused(self, call: Call, outcome: Outcome | Unknown) -> None:
        """Retry a failed fast-path request on the general path, or respond with its error."""
        request = RequestReader().only(call.data)
        assert request is not None  # noqa: S101 - the fast path has already parsed these bytes
        if type(call.operation) is Acquire:
            again: Request = partial(execute, arguments=request)
        else:
            again = partial(release, name=request[3], text=request[4])
        self._command = request[0]
        self.run = run = Run(self._requests, call.caller, again, self._answered, self._failed)
        run.go_on(call, outcome)

    def _answer(self, request: list[bytes]) -> Answer | Later:
        name = self._command = request[0].upper()
        if self.introduction.identity is None and name not in (b"AUTH", b"HELLO", b"QUIT"):
            raise CommandError("NOAUTH Authentication required.")
        if self._queued is not None and name not in _NOT_QUEUED:
            return self._queue(self._queued, request)
        own = _OWN.get(name)
        if own is not None:
            return own(self, request[1:])
        if name in ASKED:
            return self.introduction.handle_command(name, request[1:])
        return self._begin(partial(execute, arguments=request))

    def _begin(self, request: Request, done: Done | None = None) -> Later:
        caller = self.introduction.caller
        self.run = run = Run(self._requests, caller, request, done or self._answered, self._failed)
        run.begin()
        return LATER

    def _failed(self, error: Exception) -> None:
        self._answered(self._failure(error))

    def _failure(self, error: Exception) -> Failure:
        if isinstance(error, CommandError):
            if self._queued is not None:
                self._is_spoiled = True
            return Failure(str(error))
        lines = traceback.format_tb(error.__traceback__)
        _log.error(
            "request_failed",
            error=type(error).__name__,
            traceback="".join(lines),
            command=shown(self._command) if self._command.upper() in COMMANDS else "other",
        )
        return Failure(
            "ERR internal error (see the node's log); whether the request took effect is unknown"
        )

    def _ping(self, arguments: list[bytes]) -> Reply:
        if self._subscriptions and self.introduction.version == 2:
            return [b"pong", *(arguments or [b""])]
        return arguments[0] if arguments else Status("PONG")

    def _quit(self, _arguments: list[bytes]) -> Reply:
        self.has_quit = True
        return OK

    def _wait_for_signal(self, arguments: list[bytes]) -> Later:
        """Handle `BLPOP lock-signal:NAME seconds` by waiting for the lock to be free; 0 means no timeout."""
        signal, seconds = exactly(arguments, 2, "blpop")
        lock = lock_of(signal)
        if lock is None:
            raise CommandError(
                "ERR this port serves locks, not lists; BLPOP is supported only for the signals of python-redis-lock"
            )
        key = visible_key(self.introduction.caller.identity, lock)
        self._waiting = asyncio.create_task(self._wait(signal, key, _seconds(seconds)))
        return LATER

    async def _wait(self, signal: bytes, key: str, seconds: float | None) -> None:
        is_free = await self._signals.wait(key, seconds, self._gone)
        self._answered([signal, b"1"] if is_free else NO_ARRAY)

    def _subscribe(self, arguments: list[bytes]) -> Answer:
        identity = self.introduction.caller.identity
        channels = _at_least(arguments, 1, "subscribe")
        return Several(self._subscriptions.add(channels, lambda lock: visible_key(identity, lock)))

    def _unsubscribe(self, arguments: list[bytes]) -> Answer:
        return Several(self._subscriptions.remove(arguments))

    # -- scripts -----------------------------------------------------------------------------------------------------------

    def _eval(self, arguments: list[bytes]) -> Later:
        return self._evaluate(arguments, self._scripts.load(_at_least(arguments, 2, "eval")[0]))

    def _evalsha(self, arguments: list[bytes]) -> Later:
        return self._evaluate(arguments, _at_least(arguments, 2, "evalsha")[0])

    def _evaluate(self, arguments: list[bytes], digest: bytes) -> Later:
        script = self._scripts.find(digest)
        count = integer(arguments[1])
        if not 0 <= count <= len(arguments) - 2:
            raise CommandError(
                "ERR Number of keys can't be greater than number of args, or negative"
            )
        keys, rest = arguments[2 : 2 + count], arguments[2 + count :]
        return self._begin(partial(run_script, script, keys=keys, arguments=rest))

    def _script_command(self, arguments: list[bytes]) -> Reply:
        option = arguments[0].upper() if arguments else b""
        match option, arguments[1:]:
            case b"LOAD", [script]:
                return self._scripts.load(script)
            case b"EXISTS", [_, *_]:
                return [int(self._scripts.has(digest)) for digest in arguments[1:]]
            case b"FLUSH", _:
                self._scripts.flush()
                return OK
        raise CommandError(f"ERR SCRIPT {shown(option)} is not supported here")

    # -- transactions ------------------------------------------------------------------------------------------------------

    def _watch(self, arguments: list[bytes]) -> Later:
        names = _at_least(arguments, 1, "watch")
        if self._queued is not None:
            raise CommandError("ERR WATCH inside MULTI is not allowed")
        if len(self._watched) + len(names) > WATCHED_KEYS_MAX:
            raise CommandError(f"ERR at most {WATCHED_KEYS_MAX} keys can be watched")

        def done(found: Reply) -> None:
            self._watched = {**cast("dict[bytes, int | None]", found), **self._watched}
            self._answered(OK)

        return self._begin(lambda view: {name: _stands(view, name) for name in names}, done)

    def _unwatch(self, _arguments: list[bytes]) -> Reply:
        self._watched = {}
        return OK

    def _multi(self, _arguments: list[bytes]) -> Reply:
        if self._queued is not None:
            raise CommandError("ERR MULTI calls can not be nested")
        self._queued, self._is_spoiled = [], False
        return OK

    def _queue(self, queued: list[list[bytes]], request: list[bytes]) -> Reply:
        if request[0].upper() not in COMMANDS:
            raise CommandError(f"ERR '{shown(request[0])}' cannot be used in a transaction here")
        if len(queued) >= TRANSACTION_COMMANDS_MAX:
            raise CommandError(f"ERR a transaction has at most {TRANSACTION_COMMANDS_MAX} requests; split it")
        queued.append(request)
        return Status("QUEUED")

    def _discard(self, _arguments: list[bytes]) -> Reply:
        if self._queued is None:
            raise CommandError("ERR DISCARD without MULTI")
        self._queued, self._watched = None, {}
        return OK

    def _exec(self, _arguments: list[bytes]) -> Later:
        queued, watched = self._queued, self._watched
        if queued is None:
            raise CommandError("ERR EXEC without MULTI")
        self._queued, self._watched = None, {}
        if self._is_spoiled:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")

        def transaction(view: View) -> Reply:
            if any(_stands(view, name) != before for name, before in watched.items()):
                return NO_ARRAY
            return [execute(view, request) for request in queued]

        return self._begin(transaction)


def _stands(view: View, name: bytes) -> int | None:
    """Return the version of a key for WATCH: the fencing token of its hold, or None if the key is free."""
    lock = view.get(name)
    return None if lock is None else lock.fence or 0


def _seconds(text: bytes) -> float | None:
    """Parse a BLPOP timeout in seconds; 0 means no timeout and returns None."""
    digits = text.replace(b".", b"", 1)
    if not digits.isdigit() or len(digits) > 15:
        raise CommandError("ERR timeout is not a float or out of range")
    return float(text) or None


def _at_least(arguments: list[bytes], count: int, command: str) -> list[bytes]:
    if len(arguments) < count:
        raise CommandError(f"ERR wrong number of arguments for '{command}' command")
    return arguments


_OWN: Final[dict[bytes, Callable[[Client, list[bytes]], Answer | Later]]] = {
    b"PING": Client._ping,
    b"QUIT": Client._quit,
    b"BLPOP": Client._wait_for_signal,
    b"SUBSCRIBE": Client._subscribe,
    b"UNSUBSCRIBE": Client._unsubscribe,
    b"EVAL": Client._eval,
    b"EVALSHA": Client._evalsha,
    b"SCRIPT": Client._script_command,
    b"WATCH": Client._watch,
    b"UNWATCH": Client._unwatch,
    b"MULTI": Client._multi,
    b"DISCARD": Client._discard,
    b"EXEC": Client._exec,
}
"""The handlers of the commands that depend on connection state, such as transactions and subscriptions."""

_NOT_QUEUED: Final = frozenset(
    {b"MULTI", b"EXEC", b"DISCARD", b"WATCH", b"QUIT", b"HELLO", b"AUTH"}
)
