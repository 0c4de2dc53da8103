"""The records of the lock table. Lookups only, no rules.

Records name each other by id and never by reference to their owner, so they form no cycles that only a garbage collector could
free. The collector therefore need not visit them (`gc=False`), which would be most of its work at a million locks. Dicts are
ordered by insertion and no set is ever iterated, because replicas must agree on every order.

To test the type of a record, write `type(record) is Hold`: all records are final, and `isinstance` goes through the metaclass of
msgspec's structs, which costs a third of a microsecond if the answer is no, seven times as much.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import final

from msgspec import Struct

from holdfast.table.operations import Origin, Terms
from holdfast.table.outcomes import ClosedBy, Ended, Granted, Note, Previous, Refused

Fingerprint = tuple[tuple[str, ...], int | None, str | None, str | None, Terms]
RequestId = int | str


@final
class Hold(Struct, eq=False, gc=False):
    """A grant. `ended` stays None while it lasts; an ended hold is kept only by its request. `doubt` is the closure that a
    recovering attempt has taken over."""

    token: int
    session: str
    keys: tuple[str, ...]
    owner: str | None
    terms: Terms
    context: str | None
    granted_ms: int
    ended: Ended | None = None
    doubt: Closure | None = None


@final
class Phase(Struct, eq=False):
    """The shared holds of a key at the same time, by token. `fence` is the token that opened it; `limit` belongs to the key."""

    fence: int
    limit: int | None
    holds: dict[int, Hold] = {}


@final
class Closure(Struct, eq=False, gc=False):
    """A free key that is not granted. `deadline_ms` None: until it is resolved. `digest` is set if an attempt closed it."""

    key: str
    by: ClosedBy
    token: int
    ended: Ended
    deadline_ms: int | None
    result: str | None = None
    digest: str | None = None
    scheduled_ms: int = 0


@final
class Waiter(Struct, eq=False, gc=False):
    """A queued acquire. `number` counts over the whole cluster: the order of the log. `attachment` is the origin that gets the
    outcome."""

    number: int
    session: str
    keys: tuple[str, ...]
    owner: str | None
    terms: Terms
    context: str | None
    request_id: RequestId | None
    attachment: Origin
    since_ms: int
    deadline_ms: int
    scheduled_ms: int = 0


class Request(Struct, eq=False, gc=False):
    """The outcome of an acquire with a request id: exactly one of `waiter`, `hold`, `refused` is set.

    `fingerprint` None: it was cancelled before it was ever seen, so any body under this id is refused.
    """

    fingerprint: Fingerprint | None
    waiter: Waiter | None = None
    hold: Hold | None = None
    refused: Refused | None = None
    previous: tuple[Previous | None, ...] = ()
    previous_horizon: int = 0
    checkpoints: tuple[Note | None, ...] = ()


def granted_request(fingerprint: Fingerprint | None, hold: Hold, granted: Granted) -> Request:
    """With fields that a repeat needs and that are stored nowhere else."""
    told = (granted.previous, granted.previous_horizon, granted.checkpoints)
    return Request(fingerprint, None, hold, None, *told)


class RequestBook(Struct, eq=False):
    """The acquires of one session that have a request id. `integer_ids` is sorted, so that settling takes a slice from its
    front."""

    by_id: dict[RequestId, Request] = {}
    integer_ids: list[int] = []
    settled: int = -1


@final
class Session(Struct, eq=False):
    """`deadline_ms` None: an implicit session that still waits; its lease starts at the grant.

    `waiters`, `requests` and the rest are made on first use: most sessions of a plain HTTP caller never need them. `tasks` counts
    the holds by context; `forced` are the tokens of holds that an operator ended, until the client releases them.
    """

    id: str
    ttl_ms: int
    owner: str | None
    implicit: bool
    deadline_ms: int | None
    scheduled_ms: int = 0
    holds: dict[int, Hold] = {}
    waiters: dict[int, Waiter] | None = None
    requests: RequestBook | None = None
    tasks: dict[str, int] | None = None
    forced: list[int] | None = None


Queue = OrderedDict[int, Waiter]
"""Waiters by number. An OrderedDict, because it finds its first element in constant time, however many were removed before it."""
