"""The history of a Redis port run: the requests, and the keys after each log entry. A position counts log entries."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

Words = tuple[str, ...]
"""A command and its arguments."""


class Key(NamedTuple):
    """An existing key. A `foreign` one is a lock that was not taken through the Redis port. A new lock has no token yet."""

    value: str
    kind: Literal["string", "hash", "foreign"]
    deadline_ms: int | None
    token: int | None


@dataclass(frozen=True, slots=True)
class Observation:
    """The leader's lock table after one log entry. `is_transaction` says whether the entry applied the writes of Redis commands."""

    now_ms: int
    epoch: int
    last_token: int
    keys_max: int
    keys: dict[str, Key]
    is_transaction: bool = False


@dataclass(slots=True, eq=False)
class Proposal:
    """An operation that a node has submitted. `position` is that of its log entry, or 0 while it has none."""

    position: int = 0


@dataclass(slots=True, eq=False)
class Request:
    """One command, or one MULTI block, with its reply.

    Attributes:
        connection: The number of the connection, whose requests take effect in order.
        database: The database that the connection has selected.
        commands: The command, or the commands between MULTI and EXEC.
        watches: The WATCH requests that guard a block, or None for a single command.
        called: The position of the log when the request was sent.
        returned: The position of the log when the reply arrived, or None without a reply.
        replica: The position that the serving node had applied then.
        reply: The decoded reply.
        proposal: The operation whose outcome caused the reply, if any.
    """

    connection: int
    database: int
    commands: tuple[Words, ...]
    watches: tuple[Request, ...] | None = None
    called: int = 0
    returned: int | None = None
    replica: int = 0
    reply: Any = None
    proposal: Proposal | None = None

    def __str__(self) -> str:
        text = "; ".join(" ".join(words) for words in self.commands)
        return f"`{text}` in database {self.database} with the reply {self.reply!r}"
