"""Clients that have their locks through the port for Redis, beside others that use the library: all take the same keys.

Rules:
* What is sent is what lock clients of Redis send: SET NX PX, and scripts that extend or release a lock if it has the caller's
  value. Each lock has a value of its own.
* Whoever got no answer knows nothing and asks for nothing again. The value is released, as Redlock libraries do, or left to its
  time.
* A client trusts in a lock for its time, counted from when it was asked for, less the margin that the library takes.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from holdfast.connection.transport import NoResponse, NotSent
from holdfast.sessions.lease import safe_lease_deadline
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.history import Lease, Operation, Seen
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import redis_transactions

if TYPE_CHECKING:
    from holdfast.client import AsyncClient
    from holdfast_jepsen.history.history import Kind, Result
    from holdfast_jepsen.workload.client import Client, Hold

REDIS_PORT: Final = "redis-port"
"""The workload."""
BY_LIBRARY: Final = 0.3
"""Part of the rounds in which the library of Holdfast takes the lock."""
LOOKS: Final = 0.2
"""Part of the others in which somebody asks who has it."""
TRANSACTIONS_PER_ROUND_MAX: Final = 3
EXTENDED: Final = 0.4
RELEASED_UNSEEN: Final = 0.5
"""Part of the requests without an answer whose lock is released all the same."""
AGAIN_MS: Final = 20

RELEASE: Final = """
if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end
"""
EXTEND: Final = """
if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("pexpire", KEYS[1], ARGV[2]) else return 0 end
"""
LOOK: Final = 'return {redis.call("get", KEYS[1]), redis.call("fence", KEYS[1])}'

NOTHING_DONE: Final = ("LOADING", "TRYAGAIN", "ERR this operation is unavailable until every node")
"""With these the port says that a request took no effect: there is no leader, others change the lock, an upgrade is under way."""
UNKNOWN: Final = "ERR the outcome is unknown"
OF_ANOTHER_KIND: Final = b"(held by a Holdfast client)"


class PortError(Exception):
    """What the port answered instead. `str()` begins with its code."""


async def one_round(client: Client, library: AsyncClient) -> None:
    """Some transactions on other keys; then one lock, or a look at who has it."""
    mix, rng = client.mix, client.rng
    key = rng.choice(mix.keys)
    for _ in range(rng.below(TRANSACTIONS_PER_ROUND_MAX + 1)):
        await _run_transaction(client)
    if rng.chance(BY_LIBRARY):

        async def body(hold: Hold) -> None:
            del hold
            await asyncio.sleep(rng.between(*mix.work_ms) / 1000)

        await client.hold(library, (key,), body, wait_ms=rng.choice(mix.waits_ms))
    elif rng.chance(LOOKS):
        await _look(client, key)
    else:
        await _Lock(client, key, rng.between(*mix.ttl_ms)).use()


async def _ask(client: Client, *words: str | int) -> Any:
    return (await _ask_together(client, [list(words)]))[0]


async def _ask_together(client: Client, requests: list[redis_transactions.Request]) -> list[Any]:
    """Any node. Raises `NotSent` if the last request has done nothing, and `NoResponse` if nobody knows."""
    endpoint = client.rng.choice(client.endpoints)
    sent = [[str(word).encode() for word in words] for words in requests]
    replies = await client.ask_redis_port(endpoint, sent, seconds=client.mix.timeout_ns / SECOND)
    errors = [each for each in replies if isinstance(each, PortError)]
    for error in errors:
        if not str(error).startswith((*NOTHING_DONE, UNKNOWN)):
            raise error
    if errors and errors[-1] is replies[-1] and str(errors[-1]).startswith(NOTHING_DONE):
        raise NotSent(str(errors[-1]))
    if errors:  # also if a WATCH or a read has failed and the transaction after it has not
        raise NoResponse(str(errors[-1]))
    return replies


async def _run_transaction(client: Client) -> None:
    """One script or MULTI block on several keys. It stays in the history unless it has definitely done nothing."""
    history = client._history
    history.transactions_begun += 1
    made, form = redis_transactions.draw(
        client.rng, history.transactions_begun, only_listing=not history.has_atomic_redis_port
    )
    made.called = client.true_time
    history.transactions.append(made)
    try:
        replies = await _ask_together(client, redis_transactions.encode(made, form))
    except NotSent:
        replies = [None]
    except NoResponse:
        return
    if replies[-1] is None:
        history.transactions.remove(made)
    else:
        history.has_atomic_redis_port = True
        made.seen, made.returned = redis_transactions.decode(made, form, replies), client.true_time


async def _look(client: Client, key: str) -> None:
    """Whom a read names stands in the history, unless it is a client of the other kind, whose name is not told."""
    called = client.true_time
    try:
        value, fence = await _ask(client, "EVAL", LOOK, 1, key)
    except (NotSent, NoResponse):
        return
    if value == OF_ANOTHER_KIND:
        return
    made = Operation(client.name, "read", (key,), "", called)
    if value is not None:
        made.holders = (Seen(fence, client.session_behind(value.decode())),)
    client._history.operations.append(made)
    _answered(client, made, "ok")


def _answered(client: Client, made: Operation, result: Result) -> None:
    """Definitely."""
    made.result, made.returned = result, client.true_time
    client._recorder.done += 1


class _Lock:
    """One lock of one client, from SET to its end."""

    def __init__(self, client: Client, key: str, ttl_ms: int) -> None:
        self._client = client
        self._key = key
        self._ttl_ms = ttl_ms
        self._value = client._new_session_id()
        self._session = client.session_behind(self._value)
        self._token = 0
        self._ends_at = 0.0

    async def use(self) -> None:
        """Take it, work, and give it back or leave it."""
        client, mix, rng = self._client, self._client.mix, self._client.rng
        granted = await self._take()
        if granted is None:
            return
        client._trust(granted, lambda: self._ends_at)
        await asyncio.sleep(rng.between(*mix.work_ms) / 1000)
        if rng.chance(EXTENDED):
            await self._extend()
            await asyncio.sleep(rng.between(*mix.work_ms) / 1000)
        if rng.chance(mix.overstay):
            await asyncio.sleep(2 * self._ttl_ms / 1000)
        client.trust_no_more(self._token)
        if not rng.chance(mix.forget):
            await self._release()

    async def _take(self) -> Operation | None:
        client = self._client
        made = self._operation("acquire")
        sent_at = client._clock.now()
        try:
            told = await _ask(client, "SET", self._key, self._value, "NX", "PX", self._ttl_ms)
        except NotSent:
            _answered(client, made, "refused")
            return None
        except NoResponse:
            if client.rng.chance(RELEASED_UNSEEN):
                await self._raise_retries_exhausted()
            return None
        if told is None:
            _answered(client, made, "held")
            return None
        self._ends_at = self._deadline(sent_at)
        self._token = await self._fence()
        if not self._token:  # it has ended before anybody could say: as if there had been no answer
            return None
        made.token = self._token
        _answered(client, made, "ok")
        self._lasts_from(made.called)
        return made

    async def _fence(self) -> int:
        """0: it is not held any more."""
        client = self._client
        while client._clock.now() < self._ends_at:
            try:
                return await _ask(client, "FENCE", self._key, self._value) or 0
            except (NotSent, NoResponse):
                await asyncio.sleep(AGAIN_MS * client.mix.pace / 1000)
        return 0

    async def _extend(self) -> None:
        """By its whole time from now."""
        client, called, sent_at = self._client, self._client.true_time, self._client._clock.now()
        try:
            told = await _ask(client, "EVAL", EXTEND, 1, self._key, self._value, self._ttl_ms)
        except (NotSent, NoResponse):
            return
        if told:
            self._ends_at = self._deadline(sent_at)
            self._lasts_from(called)

    async def _release(self) -> None:
        client, made = self._client, self._operation("release")
        try:
            told = await _ask(client, "EVAL", RELEASE, 1, self._key, self._value)
        except NotSent:
            _answered(client, made, "refused")
        except NoResponse:
            pass
        else:
            _answered(client, made, "ok" if told else "not_held")

    async def _raise_retries_exhausted(self) -> None:
        """Release what may have been granted."""
        made = self._operation("cancel")
        try:
            await _ask(self._client, "EVAL", RELEASE, 1, self._key, self._value)
        except (NotSent, NoResponse):
            return
        _answered(self._client, made, "ok")

    def _operation(self, kind: Kind) -> Operation:
        """It is in the history before it is sent."""
        client = self._client
        keys: tuple[str, ...] = () if kind == "cancel" else (self._key,)
        made = Operation(client.name, kind, keys, self._session, client.true_time)
        made.token = self._token
        client._history.operations.append(made)
        return made

    def _lasts_from(self, called: int) -> None:
        lease = Lease(self._session, called, self._ttl_ms * MILLISECOND)
        self._client._history.leases.append(lease)

    def _deadline(self, sent_at: float) -> float:
        return safe_lease_deadline(sent_at, self._ttl_ms / MS_PER_SECOND / self._client.mix.pace)
