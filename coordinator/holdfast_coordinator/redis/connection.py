"""One client: what becomes of its requests, and what is remembered of it (a transaction, its subscriptions).

Rule: whatever goes wrong with a request is answered, and the connection goes on. Nothing that a client sent is logged. Not known
here: the bytes, and their order (`stream`).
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
from holdfast_coordinator.redis.scripts import answer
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
    """Instead of an answer: it comes when its outcome is known."""


LATER: Final = Later()


class Client:
    """`answered` is called with the answer to each request, `send` with what a subscription tells. `gone` is done when the
    connection has ended."""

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
        """The last request about locks."""
        self._waiting: asyncio.Task[None] | None = None
        self._queued: list[list[bytes]] | None = None
        self._is_spoiled = False
        """A request of the transaction was refused when it was queued."""
        self._watched: dict[bytes, int | None] = {}
        self._subscriptions = Subscriptions(signals, gone, send)
        self.has_quit = False
        self._command = b""
        """Of the last request."""

    def ask(self, request: list[bytes]) -> None:
        """One request. Not before the one before was answered."""
        try:
            answer = self._answer(request)
        except Exception as error:  # noqa: BLE001 - a fault of ours costs one request
            self._failed(error)
        else:
            if not isinstance(answer, Later):
                self._answered(answer)
                if self._subscriptions.is_due:
                    self._subscriptions.begin()

    def end(self) -> None:
        """Nobody waits for an answer any more."""
        if self.run is not None:
            self.run.abandon()
        if self._waiting is not None:
            self._waiting.cancel()

    def wait_no_more(self) -> None:
        """The client sends no more. Most likely it has ended, and would be told of a lock in place of one that still waits."""
        if self._waiting is not None and not self._waiting.done():
            self._waiting.cancel()
            self._answered(NO_ARRAY)

    @property
    def ordinary(self) -> Caller | None:
        """Whose ordinary requests may take the short way (`shortcuts`). None: none may."""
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
        """An ordinary request was not done. It is either tried again, over the table as it is now, or answered with an error."""
        request = RequestReader().only(call.data)
        assert request is not None  # noqa: S101 - it was read before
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
            return self.introduction.answer(name, request[1:])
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
            "ERR an unexpected fault, logged by this node; whether the request took effect is unknown"
        )

    def _ping(self, arguments: list[bytes]) -> Reply:
        if self._subscriptions and self.introduction.version == 2:
            return [b"pong", *(arguments or [b""])]
        return arguments[0] if arguments else Status("PONG")

    def _quit(self, _arguments: list[bytes]) -> Reply:
        self.has_quit = True
        return OK

    def _wait_for_signal(self, arguments: list[bytes]) -> Later:
        """`BLPOP lock-signal:NAME seconds`; 0 seconds: without an end."""
        signal, seconds = exactly(arguments, 2, "blpop")
        lock = lock_of(signal)
        if lock is None:
            raise CommandError(
                "ERR this port serves locks, not lists; BLPOP is known for the signals of python-redis-lock"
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
        return self._begin(partial(answer, script, keys=keys, arguments=rest))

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
            raise CommandError(f"ERR a transaction has at most {TRANSACTION_COMMANDS_MAX} requests")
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
    """What a watched key is known by: the token of its hold."""
    lock = view.get(name)
    return None if lock is None else lock.fence or 0


def _seconds(text: bytes) -> float | None:
    """Of a wait; None: without an end."""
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
"""What a connection answers itself. Everything else is in `introduction.ASKED` and `commands.COMMANDS`."""

_NOT_QUEUED: Final = frozenset(
    {b"MULTI", b"EXEC", b"DISCARD", b"WATCH", b"QUIT", b"HELLO", b"AUTH"}
)
