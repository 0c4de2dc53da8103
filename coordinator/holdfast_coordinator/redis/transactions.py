"""MULTI, EXEC, DISCARD and WATCH for one Redis connection.

Unlike in Redis, the WATCH of a free key also aborts EXEC after more than `previous_max` other locks have come and gone.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from holdfast_coordinator.redis.errors import CommandError, RequestRefused
from holdfast_coordinator.redis.protocol import NULL_ARRAY, OK, Reply, StatusReply
from holdfast_coordinator.redis.requests import Command, run_command

if TYPE_CHECKING:
    from holdfast_coordinator.redis.view import KeyspaceView, WatchedKey

COMMANDS_MAX: Final = 1_024
"""Maximum commands of one transaction."""

QUEUED_BYTES_MAX: Final = 1024 * 1024
"""Maximum total size of the commands of one transaction."""

BYTES_PER_ARGUMENT: Final = 48
"""The memory of an argument besides its content."""

WATCHED_KEYS_MAX: Final = 256
"""Maximum keys that one connection watches."""

_QUEUED: Final = StatusReply("QUEUED")


class TransactionState:
    """The watched keys and the queued commands of one connection."""

    def __init__(self) -> None:
        self.is_open = False
        self._queued: list[Command] = []
        self._queued_bytes = 0
        self._has_failed = False
        self._watched: dict[str, WatchedKey] = {}

    def begin(self) -> Reply:
        """Handle MULTI."""
        if self.is_open:
            raise CommandError("ERR MULTI calls can not be nested")
        self.is_open = True
        return OK

    def enqueue(self, command: Command, request: list[bytes]) -> Reply:
        """Add a command to the open transaction, or raise `RequestRefused` if that is full."""
        self._queued_bytes += sum(map(len, request)) + BYTES_PER_ARGUMENT * len(request)
        if len(self._queued) >= COMMANDS_MAX or self._queued_bytes > QUEUED_BYTES_MAX:
            raise RequestRefused(
                f"REFUSED a transaction has at most {COMMANDS_MAX} commands and {QUEUED_BYTES_MAX} bytes; split it"
            )
        self._queued.append(command)
        return _QUEUED

    def fail(self) -> None:
        """Make EXEC abort the open transaction, if there is one, because one of its commands was rejected."""
        self._has_failed = self.is_open

    def discard(self) -> Reply:
        """Handle DISCARD."""
        if not self.is_open:
            raise CommandError("ERR DISCARD without MULTI")
        self.reset()
        return OK

    def reset(self) -> None:
        """Drop the open transaction and all watches."""
        self.is_open = self._has_failed = False
        self._queued, self._queued_bytes, self._watched = [], 0, {}

    def commit(self) -> Command:
        """Handle EXEC by closing the transaction and returning it as one command."""
        if not self.is_open:
            raise CommandError("ERR EXEC without MULTI")
        queued, watched, has_failed = self._queued, self._watched, self._has_failed
        self.reset()
        if has_failed:
            raise CommandError("EXECABORT Transaction discarded because of previous errors.")

        def run_transaction(view: KeyspaceView) -> Reply:
            if not all(map(view.is_unchanged, watched.values())):
                return NULL_ARRAY
            try:
                return [run_command(command, view) for command in queued]
            except RequestRefused as refusal:
                raise RequestRefused(
                    f"EXECABORT Transaction discarded because of: {refusal}"
                ) from None

        return run_transaction

    def add_watches(self, keys: list[WatchedKey]) -> Reply:
        """Watch further keys, or raise `RequestRefused` if there are too many. A key keeps its first version."""
        watched = {each.read.key: each for each in keys} | self._watched
        if len(watched) > WATCHED_KEYS_MAX:
            raise RequestRefused(f"REFUSED at most {WATCHED_KEYS_MAX} keys can be watched")
        self._watched = watched
        return OK

    def unwatch(self) -> Reply:
        """Handle UNWATCH."""
        self._watched = {}
        return OK
