"""The port of a store, in plain types: its calls, its results, and how it refuses.

Rules:
* A call ends in one of four ways: it returns; it raises `Refusal` (definite: it took no effect), `NotSent` (it certainly took no
  effect), or `NoAnswer` (it may have taken effect).
* Arguments have been checked (`store_calls.py`).
* The id of a session is a secret of its creator. Others see a hash of it, which cannot be reversed because ids are random.
It knows no store.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final, Protocol, runtime_checkable

import msgspec

from holdfast.protocol.views import closure_view
from holdfast.table import refusals
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Sequence

    from holdfast.results.locks import Previous
    from holdfast.table.operations import Attempt
    from holdfast.table.outcomes import ClosedBy, ClosedView

REQUESTS_REMEMBERED_MAX: Final = 10_000
"""Outcomes of one session that are not acknowledged. The client has a handful, and opens a new session long before this limit."""
RELEASES_REMEMBERED: Final = 1_000
"""Per session: a release is repeated within seconds, or not at all."""
PREVIOUS_REMEMBERED: Final = 200_000
"""Keys whose last ended hold is kept; what was dropped lies at or below `previous_horizon`."""
ENDED_SESSION_SECONDS: Final = 3600
"""For so long the id of an ended session is known, and cannot be opened again."""
WAITERS_SHOWN_MAX: Final = 100
"""Of one queue in an answer; `queue_length` counts all of it."""
RETRY_AFTER_MS: Final = 50
"""After `overloaded`: the cause is another transaction, and those are short."""


class Refusal(Exception):
    """A definite response that is not a success. `holders`: of a key that is held. `extra`: further fields of the response
    (`ended`, `field`, `queue_length`, ...)."""

    def __init__(
        self, code: Code, detail: str, *, holders: tuple[HolderView, ...] = (), **extra: Any
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.holders = holders
        self.extra = extra

    def again(self) -> Refusal:
        """A copy for another call, because an exception that is raised twice collects the tracebacks of both."""
        return Refusal(self.code, self.detail, holders=self.holders, **self.extra)


def overloaded(detail: str) -> Refusal:
    """It took no effect, and a retry may succeed."""
    return Refusal(Code.OVERLOADED, detail, retry_after_ms=RETRY_AFTER_MS)


def session_gone(ended: str | None) -> Refusal:
    """No such session; `ended`: how it ended, if that is remembered."""
    if ended is None:
        return Refusal(Code.NO_SUCH_SESSION, "no session of this id is open", field="session")
    how = "was closed" if ended == "released" else "has expired"
    return Refusal(Code.SESSION_EXPIRED, f"the session {how}; all it held has ended", ended=ended)


def not_held(ended: str | None) -> Refusal:
    """There is no such hold (of this session); `ended`: how it ended, if that is remembered."""
    if ended is None:
        return Refusal(Code.NOT_HELD, "this session holds nothing under this token")
    return Refusal(Code.NOT_HELD, f"the hold has ended: {ended}", ended=ended)


def request_conflict(detail: str) -> Refusal:
    """The request id was used for something else, or is settled."""
    return Refusal(Code.CONFLICT, detail, field="request_id")


SETTLED: Final = "this request id was settled; it is never executed again"
OTHER_BODY: Final = "this request id was used with another body"


def waited_in_vain(detail: str = "waited in vain") -> Refusal:
    """The wait is over."""
    return Refusal(Code.WAIT_TIMEOUT, detail)


def superseded() -> Refusal:
    """For an older call of the same waiting acquire: the newest call gets the outcome."""
    return Refusal(
        Code.UNKNOWN_OUTCOME, "another call under the same request id waits in place of this one"
    )


def too_many_requests() -> Refusal:
    """The session has too many outcomes that are not acknowledged."""
    return Refusal(
        Code.LIMIT_REACHED,
        f"the limit of {REQUESTS_REMEMBERED_MAX} remembered requests of a session is reached",
        limit="request_ids_per_session_max",
    )


def held(holders: list[HolderView], queue_length: int) -> Refusal:
    """The key is held or waited for, and the caller does not wait."""
    return Refusal(
        Code.HELD,
        "a key is held or waited for",
        holders=tuple(holders),
        queue_length=queue_length,
    )


def closed_key(closure: ClosedView) -> Refusal:
    """Refuse a key that is done or in doubt, in the words of the lock table."""
    refused = refusals.closed(closure)
    view = msgspec.to_builtins(closure_view(closure))
    return Refusal(Code(refused.code), refused.detail, closed=view)


def payload_mismatch() -> Refusal:
    """Refuse an attempt whose key has a record with another digest."""
    return Refusal(Code.PAYLOAD_MISMATCH, refusals.payload_mismatch().detail)


@dataclass(frozen=True, slots=True)
class Done:
    """The result of finished work, and how long to keep it."""

    result: str
    retain_ms: int


@dataclass(frozen=True, slots=True)
class Ask:
    """An acquire. Integers in milliseconds, as everywhere in the ports of stores."""

    session: str
    request_id: int
    keys: tuple[str, ...]
    wait_ms: int
    settled: int
    owner: str | None
    context: str | None
    attempt: Attempt | None = None

    @property
    def fingerprint(self) -> str:
        """The body without `wait_ms` and `settled`, which may differ from one ask to the next."""
        attempt = () if self.attempt is None else (self.attempt.digest, self.attempt.recover)
        body = json.dumps([self.keys, self.owner, self.context, *attempt], ensure_ascii=False)
        return hashlib.blake2b(body.encode(), digest_size=16).hexdigest()


@dataclass(frozen=True, slots=True)
class Granted:
    """The decision that an acquire holds its keys. `previous`: in the order of the keys."""

    token: int
    keys: tuple[str, ...]
    remaining_ms: int
    previous: tuple[Previous | None, ...]
    previous_horizon: int
    recovering: int | None = None
    """The token of the attempt that left the key in doubt."""


@dataclass(frozen=True, slots=True)
class HolderView:
    token: int
    session_ref: str
    owner: str | None
    remaining_ms: int


@dataclass(frozen=True, slots=True)
class WaiterView:
    session_ref: str
    owner: str | None
    keys: tuple[str, ...]
    remaining_wait_ms: int


@dataclass(frozen=True, slots=True)
class LockView:
    """One key. `waiters`: the head of the queue."""

    key: str
    holder: HolderView | None
    waiters: list[WaiterView] = field(default_factory=list)
    queue_length: int = 0
    closed: ClosedView | None = None
    previous: Previous | None = None


class Store(Protocol):
    """The port of a store. Every method raises as the module says; each acts at most once for one call."""

    name: str

    async def open_session(self, session: str, ttl_ms: int, owner: str | None) -> int:
        """The milliseconds left. Idempotent; another TTL under the same id is a `conflict`, an ended id `session_expired`."""
        ...

    async def renew(self, session: str) -> int:
        """The lease begins anew; the milliseconds left."""
        ...

    async def close(self, session: str) -> list[int]:
        """End a session; the tokens that this released. Idempotent."""
        ...

    async def acquire(self, ask: Ask) -> Granted:
        """Decided at once, or after up to `wait_ms` in the queue. A repeat attaches to the waiter, or gets the same outcome."""
        ...

    async def release(self, session: str, token: int, outcome: str | None = None) -> None:
        """End a hold, with the `outcome` of the API if one is given. Idempotent."""
        ...

    async def cancel(self, session: str, request_id: int) -> int | None:
        """Withdraw an acquire: its waiter, or its hold, whose token is returned. If it has not arrived yet, it will never act."""
        ...

    async def read(self, key: str) -> LockView:
        """One key."""
        ...

    async def locks(self, prefix: str, after: str | None, limit: int) -> list[LockView]:
        """Up to `limit` keys that are held or waited for, by key."""
        ...

    async def time_ms(self) -> int:
        """The store's clock. A response also shows that the store is available."""
        ...

    async def aclose(self) -> None:
        """Close connections and threads."""
        ...


@runtime_checkable
class RecordStore(Protocol):
    """The further calls of a store that keeps attempts and done records. Only such a store gets an `Ask` with an attempt."""

    async def complete(
        self, session: str, token: int, done: Done, keys: Sequence[str] | None
    ) -> int:
        """End a hold and close `keys` (default: the attempt's key, or else all). Return the retention left. Idempotent."""
        ...

    async def resolve(self, key: str, token: int, done: Done | None) -> bool:
        """Reopen a key or mark it done. Return whether the hold `token` had left anything to resolve."""
        ...

    async def closures(
        self, prefix: str, by: ClosedBy | None, after: str | None, limit: int
    ) -> list[ClosedView]:
        """Return up to `limit` closed keys, sorted by key."""
        ...


def session_ref(session: str) -> str:
    """What others see of a session."""
    return hashlib.blake2b(session.encode(), digest_size=8, person=b"holdfast").hexdigest()
