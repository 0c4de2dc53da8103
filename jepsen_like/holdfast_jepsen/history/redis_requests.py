"""The record types for a test of Holdfast's Redis-compatible API: the requests, and the keys after each Raft log entry.

Time is measured in log positions: position n is the state after n log entries.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

Words = tuple[str, ...]
"""A command and its arguments."""


class Key(NamedTuple):
    """The value, type, expiry deadline and fencing token of one key, as the Redis-compatible API sees it.

    The kind `foreign` marks a lock that was taken through Holdfast's native API. `token` is None for a key that the model has just
    created, because tokens are assigned when the write is applied.
    """

    value: str
    kind: Literal["string", "hash", "foreign"]
    deadline_ms: int | None
    token: int | None


@dataclass(frozen=True, slots=True)
class Observation:
    """A snapshot of the leader's keys, clock and counters after one Raft log entry.

    `is_transaction` says whether that entry applied the writes of Redis commands.
    """

    now_ms: int
    epoch: int
    last_token: int
    keys_max: int
    keys: dict[str, Key]
    is_transaction: bool = False


@dataclass(slots=True, eq=False)
class Proposal:
    """A Raft proposal that a node made for Redis requests. `position` is its place in the log, or 0 while it has none."""

    position: int = 0


@dataclass(slots=True, eq=False)
class Request:
    """One Redis command or MULTI block in a history, with its reply. Times are given as positions in the Raft log.

    Attributes:
        connection: The number of the connection, whose requests take effect in order.
        database: The Redis database that the connection has selected.
        commands: The command, or the commands between MULTI and EXEC.
        watches: The WATCH requests that guard a block, or None for a single command.
        called: The position of the log when the request was sent.
        returned: The position of the log when the reply arrived, or None without a reply.
        replica: The position up to which the serving node had applied the log when the reply arrived.
        reply: The decoded reply.
        proposal: The Raft proposal whose outcome caused the reply, if any.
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
