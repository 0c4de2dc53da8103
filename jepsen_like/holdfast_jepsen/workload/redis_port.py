"""A workload in which Redis clients and clients of Holdfast's own library compete for the same locks on a Holdfast cluster.

* Redis clients send the usual lock commands: SET NX PX with a unique value, and Lua scripts that extend or release the lock if it
  still has that value.
* A request without a response is not retried. The client sends a release just in case, as Redlock libraries do, or lets the lock
  expire.
* A Redis client assumes that it holds a lock for one TTL from when it sent the request, less the Holdfast library's safety margin.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Any, Final

from holdfast.locks.sessions.lease import safe_lease_deadline
from holdfast.stores.connection.transport import NoResponse, NotSent
from holdfast.wire import MS_PER_SECOND
from holdfast_jepsen.history import Lease, ObservedHolder, Operation
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload import redis_transactions

if TYPE_CHECKING:
    from holdfast.api.asynchronous import AsyncClient
    from holdfast_jepsen.history.history import Kind, Result
    from holdfast_jepsen.workload.client import Client

REDIS_PORT: Final = "redis-port"
"""The name of this workload."""
LIBRARY_PROBABILITY: Final = 0.3
"""The probability that a round acquires its lock through the Holdfast library."""
READ_PROBABILITY: Final = 0.2
"""The probability that a Redis round reads the lock's holder instead of acquiring it."""
TRANSACTIONS_PER_ROUND_MAX: Final = 3
EXTEND_PROBABILITY: Final = 0.4
BLIND_RELEASE_PROBABILITY: Final = 0.5
"""The probability that a client releases a lock whose SET got no response."""
FENCE_RETRY_DELAY_MS: Final = 20

RELEASE_SCRIPT: Final = """
if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("del", KEYS[1]) else return 0 end
"""
EXTEND_SCRIPT: Final = """
if redis.call("get", KEYS[1]) == ARGV[1] then return redis.call("pexpire", KEYS[1], ARGV[2]) else return 0 end
"""
READ_SCRIPT: Final = 'return {redis.call("get", KEYS[1]), redis.call("fence", KEYS[1])}'

NO_EFFECT_ERRORS: Final = ("LOADING", "TRYAGAIN")
"""The prefixes of the errors after which a request had no effect: no leader, or a concurrent change."""
UNKNOWN_OUTCOME_ERROR: Final = "UNKNOWN the outcome is unknown"
LIBRARY_HOLDER_VALUE: Final = b"(held by a Holdfast client)"


class RedisErrorReply(Exception):
    """An error reply from a node's Redis-compatible server. Its message starts with the Redis error code."""


async def run_round(client: Client, library: AsyncClient) -> None:
    """Run one iteration of the workload: a few Redis transactions on non-lock keys, then acquire a lock or read who holds it."""
    mix, rng = client.mix, client.rng
    key = rng.choice(mix.keys)
    for _ in range(rng.below(TRANSACTIONS_PER_ROUND_MAX + 1)):
        await _run_transaction(client)
    if rng.chance(LIBRARY_PROBABILITY):
        await client.hold(library, (key,), client.work, wait_ms=rng.choice(mix.waits_ms))
    elif rng.chance(READ_PROBABILITY):
        await _read_holder(client, key)
    else:
        await _Lock(client, key, rng.between(*mix.ttl_ms)).use()


async def _send_command(client: Client, *words: str | int) -> Any:
    return (await _send_commands(client, [list(words)]))[0]


async def _send_commands(client: Client, requests: list[redis_transactions.Request]) -> list[Any]:
    """Send pipelined commands to a random node, and return the replies.

    Raises:
        NotSent: The last command definitely had no effect.
        NoResponse: The outcome is unknown.
    """
    endpoint = client.rng.choice(client.endpoints)
    sent = [[str(word).encode() for word in words] for words in requests]
    replies = await client.send_redis_commands(
        endpoint, sent, seconds=client.mix.timeout_ns / SECOND
    )
    errors = [each for each in replies if isinstance(each, RedisErrorReply)]
    for error in errors:
        if not str(error).startswith((*NO_EFFECT_ERRORS, UNKNOWN_OUTCOME_ERROR)):
            raise error
    if errors and errors[-1] is replies[-1] and str(errors[-1]).startswith(NO_EFFECT_ERRORS):
        raise NotSent(str(errors[-1]))
    if errors:  # This includes a failed WATCH or read before a successful transaction.
        raise NoResponse(str(errors[-1]))
    return replies


async def _run_transaction(client: Client) -> None:
    """Run a random Lua script or MULTI/EXEC transaction, and keep it in the history unless it definitely had no effect."""
    history = client.history
    history.transactions_begun += 1
    made, form = redis_transactions.draw(client.rng, history.transactions_begun)
    made.called = client.true_time
    history.transactions.append(made)
    try:
        replies = await _send_commands(client, redis_transactions.encode(made, form))
    except NotSent:
        replies = [None]
    except NoResponse:
        return
    if replies[-1] is None:
        history.transactions.remove(made)
    else:
        made.seen, made.returned = redis_transactions.decode(made, form, replies), client.true_time


async def _read_holder(client: Client, key: str) -> None:
    """Read a lock's holder with Redis commands, and record the read in the history.

    Nothing is recorded if the holder uses Holdfast's own client library, because the reply does not identify its session.
    """
    called = client.true_time
    try:
        value, fence = await _send_command(client, "EVAL", READ_SCRIPT, 1, key)
    except NotSent, NoResponse:
        return
    if value == LIBRARY_HOLDER_VALUE:
        return
    made = Operation(client.name, "read", (key,), "", called)
    if value is not None:
        made.holders = (ObservedHolder(fence, client.redis_session_ref(value.decode())),)
    client.history.operations.append(made)
    _record_result(client, made, "ok")


def _record_result(client: Client, made: Operation, result: Result) -> None:
    """Record the definite result of an operation."""
    made.result, made.returned = result, client.true_time
    client.recorder.completed_count += 1


class _Lock:
    """One Redis lock of one client, from its SET to its release or expiry."""

    def __init__(self, client: Client, key: str, ttl_ms: int) -> None:
        self._client = client
        self._key = key
        self._ttl_ms = ttl_ms
        self._value = client.new_session_id()
        self._session = client.redis_session_ref(self._value)
        self._token = 0
        self._ends_at = 0.0

    async def use(self) -> None:
        """Acquire the lock, work, possibly extend it, and then release it or let it expire."""
        client, mix, rng = self._client, self._client.mix, self._client.rng
        granted = await self._acquire()
        if granted is None:
            return
        client._begin_belief(granted, lambda: self._ends_at)
        await client.work()
        if rng.chance(EXTEND_PROBABILITY):
            await self._extend()
            await client.work()
        if rng.chance(mix.overstay):
            await asyncio.sleep(2 * self._ttl_ms / 1000)
        client.end_belief(self._token)
        if not rng.chance(mix.forget):
            await self._release()

    async def _acquire(self) -> Operation | None:
        client = self._client
        made = self._record_operation("acquire")
        sent_at = client.clock.now()
        try:
            reply = await _send_command(
                client, "SET", self._key, self._value, "NX", "PX", self._ttl_ms
            )
        except NotSent:
            _record_result(client, made, "refused")
            return None
        except NoResponse:
            if client.rng.chance(BLIND_RELEASE_PROBABILITY):
                await self._release_blindly()
            return None
        if reply is None:
            _record_result(client, made, "held")
            return None
        self._ends_at = self._deadline(sent_at)
        self._token = await self._read_fence()
        if not self._token:
            return None  # The lock ended before its token was read, so the outcome stays unknown.
        made.token = self._token
        _record_result(client, made, "ok")
        self._record_lease(made.called)
        return made

    async def _read_fence(self) -> int:
        """Return the lock's fencing token, or 0 if the lock is no longer held."""
        client = self._client
        while client.clock.now() < self._ends_at:
            try:
                return await _send_command(client, "FENCE", self._key, self._value) or 0
            except NotSent, NoResponse:
                await asyncio.sleep(FENCE_RETRY_DELAY_MS * client.mix.pace / 1000)
        return 0

    async def _extend(self) -> None:
        """Extend the lock by a full TTL from now."""
        client, called, sent_at = self._client, self._client.true_time, self._client.clock.now()
        with contextlib.suppress(NotSent, NoResponse):
            if await _send_command(
                client, "EVAL", EXTEND_SCRIPT, 1, self._key, self._value, self._ttl_ms
            ):
                self._ends_at = self._deadline(sent_at)
                self._record_lease(called)

    async def _release(self) -> None:
        client, made = self._client, self._record_operation("release")
        try:
            reply = await _send_command(client, "EVAL", RELEASE_SCRIPT, 1, self._key, self._value)
        except NotSent:
            _record_result(client, made, "refused")
        except NoResponse:
            pass
        else:
            _record_result(client, made, "ok" if reply else "not_held")

    async def _release_blindly(self) -> None:
        """Try to release a lock whose SET had an unknown outcome, and record this as a cancellation of the acquire."""
        made = self._record_operation("cancel")
        with contextlib.suppress(NotSent, NoResponse):
            await _send_command(self._client, "EVAL", RELEASE_SCRIPT, 1, self._key, self._value)
            _record_result(self._client, made, "ok")

    def _record_operation(self, kind: Kind) -> Operation:
        """Create an operation and add it to the history, before its request is sent."""
        client = self._client
        keys: tuple[str, ...] = () if kind == "cancel" else (self._key,)
        made = Operation(client.name, kind, keys, self._session, client.true_time)
        made.token = self._token
        client.history.operations.append(made)
        return made

    def _record_lease(self, called: int) -> None:
        lease = Lease(self._session, called, self._ttl_ms * MILLISECOND)
        self._client.history.leases.append(lease)

    def _deadline(self, sent_at: float) -> float:
        return safe_lease_deadline(sent_at, self._ttl_ms / MS_PER_SECOND / self._client.mix.pace)
