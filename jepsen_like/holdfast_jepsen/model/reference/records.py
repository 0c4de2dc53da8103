"""What the model remembers: one record a session, a request, a closed key."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any, NamedTuple

from holdfast.table import DEFAULT_TERMS, Origin, Previous, Refused, StoredCheckpoint, Terms


@dataclass(eq=False)
class ModelSession:
    name: str
    ttl: int
    implicit: bool
    deadline: int | None
    owner: str | None = None
    settled: int = -1
    forced: list[int] = field(default_factory=list)


@dataclass(eq=False)
class ModelRedisKey:
    deadline: int | None
    changes: int = 0


@dataclass(eq=False)
class ModelRequest:
    """One acquire, whatever became of it: waiting, granted, ended, refused or withdrawn."""

    session: str
    name: int | str | None
    body: Any
    keys: tuple[str, ...]
    status: str
    terms: Terms = DEFAULT_TERMS
    owner: str | None = None
    context: str | None = None
    origin: Origin | None = None
    since: int = 0
    wait_until: int = 0
    token: int = 0
    granted_at: int = 0
    fences: tuple[int, ...] = ()
    ended: str | None = None
    floor: int | None = None
    refused: Refused | None = None
    previous: tuple[Previous | None, ...] = ()
    horizon: int = 0
    notes: tuple[StoredCheckpoint | None, ...] = ()
    forgotten: bool = False
    doubt: ModelClosure | None = None
    """The closure that this attempt has taken over."""
    redis: ModelRedisKey | None = None
    """Set if this is a key of the Redis port, which has no session."""

    @property
    def work_keys(self) -> tuple[str, ...]:
        """Return the keys that take checkpoints and results. An attempt only locks its further keys."""
        return self.keys[:1] if self.terms.attempt else self.keys


@dataclass(eq=False)
class ModelClosure:
    key: str
    by: str
    token: int
    ended: str
    deadline: int | None
    result: str | None = None
    digest: str | None = None


class Step(NamedTuple):
    """`who` waits at `key` for the hold `token` (None: for its place in the queue), that is, for `whom`."""

    who: ModelRequest
    key: str
    token: int | None
    whom: ModelRequest


def refused(code: str, ended: str | None = None, **more: Any) -> Refused:
    return Refused(code, "", ended=ended, **more)
