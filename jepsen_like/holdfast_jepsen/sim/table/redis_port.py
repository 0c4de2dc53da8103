"""Simulates a node's Redis-compatible interface under concurrent clients, on nodes that apply the log late.

Pipelines, MULTI blocks and Lua scripts race with each other and with native lock clients. Meanwhile keys expire, and an operator
force-releases keys, changes the limit on their number, and switches between one shared keyspace and one for each Redis database.
`checker.redis_requests` checks every reply.
"""

from __future__ import annotations

import contextlib
import functools
from collections import deque
from typing import TYPE_CHECKING, Any, Final, cast
from unittest import mock

from holdfast.table import cleanup
from holdfast.table.entities import Hold, RedisKey
from holdfast.table.invariants import check_invariants
from holdfast.table.limits.definitions import Limits
from holdfast.table.operations import (
    Acquire,
    CleanUp,
    ForceRelease,
    RedisTransaction,
    RedisWrite,
    Release,
    SetLease,
    SetLimits,
    SetRedisDatabases,
)
from holdfast.table.outcomes import Applied
from holdfast.table.overdue import read_occupant
from holdfast_coordinator.redis import request_batcher
from holdfast_jepsen.checker import redis_requests
from holdfast_jepsen.history.redis_requests import Key, Observation, Request
from holdfast_jepsen.model.redis_commands import FOREIGN_VALUE, UNIX_MS, Failure
from holdfast_jepsen.rng import Rng
from holdfast_jepsen.sim.node import redis_adapter
from holdfast_jepsen.sim.table.pair import Mismatch, expect
from holdfast_jepsen.sim.table.replicas import LaggingNode, SharedLog
from holdfast_jepsen.sim.table.walk import catch_violation
from holdfast_jepsen.sim.world import World
from holdfast_jepsen.units import MILLISECOND, SECOND
from holdfast_jepsen.workload.redis_commands import KINDS, NAMES, THEMES, draw_block, draw_command
from holdfast_jepsen.workload.redis_port import UNKNOWN_OUTCOME_ERROR, RedisErrorReply

if TYPE_CHECKING:
    from holdfast.table.operations import Operation
    from holdfast.table.outcomes import TableOutcome
    from holdfast_coordinator.redis.requests import SharedRequestServices
    from holdfast_jepsen.history.redis_requests import Words

RUNS: Final = 30
RUN_MS: Final = 350
"""The time for which the clients of one run send requests."""
DRAIN_TIME: Final = 10 * SECOND
TICK_MS: Final = 5
FOREIGN_TTL_MS: Final = 25
OPERATOR: Final = "olga"


def check_runs(seed: int, runs: int = RUNS) -> list[str]:
    """Run `runs` random simulations of concurrent Redis clients. Return a list with the first violation, if any."""
    for number in range(runs):
        rng = Rng(seed, f"Redis port run {number}")
        with (
            contextlib.closing(World()) as world,
            mock.patch.object(request_batcher, "BATCH_SIZE_MIN", rng.choice((1, 2, 8))),
            mock.patch.multiple(cleanup, KEYS_PER_ENTRY=rng.choice((0, 1, 100)), KEYS_PER_MS=0),
        ):
            if violation := catch_violation(
                _Run(world, rng, THEMES[number % len(THEMES)]).simulate
            ):
                return [f"Redis port run {number}: {violation}"]
    return []


class _Run:
    """One simulation of concurrent Redis clients: a shared log, two nodes that apply it late, and the recorded requests."""

    def __init__(self, world: World, rng: Rng, theme: tuple[str, ...]) -> None:
        self.rng = rng
        self.log = SharedLog(world, Limits(ttl_ms_min=1))
        self.kinds = (*theme, *rng.sample(KINDS, 2))
        """The commands to draw from."""
        self.requests: list[Request] = []
        self._observations: list[Observation] = []

    @property
    def is_over(self) -> bool:
        """Return whether the period in which the clients send requests has ended."""
        return self.log.world.now >= RUN_MS * MILLISECOND

    def simulate(self) -> None:
        log = self.log
        log.on_appended = self._observe
        self._observe(None, [])
        log.after_ms(0, self._start)
        log.world.run(DRAIN_TIME)
        check_invariants(log.machine)
        if violation := redis_requests.check(self.requests, self._observations):
            raise Mismatch(violation)

    def _start(self) -> None:
        rng, databases = self.rng, self.rng.choice(((0,), (1,), (0, 1), (0, 1, 1, 2)))
        nodes = [LaggingNode(name, self.log, rng, rng.choice((0, 0.05))) for name in ("n1", "n2")]
        services = [redis_adapter.create_services(cast("Any", node), UNIX_MS) for node in nodes]
        for number in range(rng.between(2, 6)):
            _Client(self, number, rng.choice(databases), nodes[number % 2], services[number % 2])
        self._tick()

    def _tick(self) -> None:
        if not self.is_over:
            self.log.append(None, self.rng.choice((TICK_MS, TICK_MS, 1)))
            if self.log.machine.state.is_behind and self.rng.chance(0.3):
                self.log.append(CleanUp())
            for operation in self._draw_interference():
                self.log.append(operation)
            self.log.after_ms(TICK_MS, self._tick)

    def _draw_interference(self) -> list[Operation]:
        rng, state = self.rng, self.log.machine.state
        name, hold = rng.choice(NAMES), next(iter(state.holds.values()), None)
        acquire = Acquire((name,), f"s{len(self.log.entries)}", FOREIGN_TTL_MS)
        match rng.below(20):
            case 0 | 1:
                return [acquire]
            case 2 | 3 if hold:
                return [Release(hold.session, hold.token)]
            case 4 | 5 if hold:
                return [SetLease(hold.session, hold.token, FOREIGN_TTL_MS)]
            case 6 | 7 | 8:
                return [_force(name)]
            case 9:
                return [SetRedisDatabases(rng.chance(0.6))]
            case 10:  # Separate the databases anew, with locks from just before that.
                prefixed = [key for key in state.occupants if key not in NAMES]
                joining: list[Operation] = [*map(_force, prefixed), SetRedisDatabases(False)]
                epoch = state.redis.epoch + state.redis.has_separate_databases
                write = RedisTransaction(
                    (RedisWrite(rng.choice(NAMES), b"x", 20),), (), OPERATOR, epoch
                )
                locks: list[Operation] = [acquire, write]
                return [*joining, *rng.sample(locks, 2), SetRedisDatabases(True)]
            case 11:  # Change the limit, just before further keys expire.
                keys_max = ("redis_keys_max", rng.choice((1, 2, 9, 9, 9)))
                brief = tuple(RedisWrite(f"z{number}", b"x", 1) for number in range(4))
                write = RedisTransaction(brief, (), OPERATOR, state.redis.epoch)
                return [write, SetLimits(state.limits_revision, (keys_max,), ())]
        return []

    def _observe(self, operation: Operation | None, outcomes: list[TableOutcome]) -> None:
        state, keys = self.log.machine.state, {}
        for name in state.occupants:
            each = read_occupant(state, name)
            if isinstance(each, RedisKey):
                kind = cast("Any", each.kind)
                keys[name] = Key(each.value.decode(), kind, each.deadline_ms, each.token)
            elif isinstance(each, Hold):
                deadline_ms = state.sessions[each.session].deadline_ms
                keys[name] = Key(FOREIGN_VALUE, "foreign", deadline_ms, each.token)
        is_request = isinstance(operation, RedisTransaction) and operation.owner != OPERATOR
        is_transaction = is_request and outcomes == [Applied()]
        counters = state.cluster_time_ms, state.redis.epoch, state.last_token
        self._observations.append(
            Observation(*counters, state.limits.redis_keys_max, keys, is_transaction)
        )


class _Client:
    """A simulated Redis client, which sends a new pipeline of commands whenever the previous one is answered.

    It also stands in for the socket to which the server writes its replies.
    """

    def __init__(
        self,
        run: _Run,
        number: int,
        database: int,
        node: LaggingNode,
        services: SharedRequestServices,
    ) -> None:
        self._run, self._node = run, node
        self._new_request = functools.partial(Request, number, database)
        self._watches: list[Request] = []
        self._unanswered: deque[Request | str] = deque(["OK"])
        """For each command that awaits its reply: the request that it completes, or the only valid reply."""
        self._stream = redis_adapter.open_connection(services, self)
        self._stream.data_received(_encode(("SELECT", str(database))))

    def get_extra_info(self, _name: str) -> None:
        """Return None for every transport property that the server asks for, because this fake socket has no TLS."""

    def write(self, data: bytes) -> None:
        """Record the Redis replies that the server writes, and schedule the next pipeline once all commands are answered."""
        log = self._run.log
        for reply in redis_adapter.decode_replies(data):
            request = self._unanswered.popleft()
            if isinstance(request, str):
                log.after_ms(0, expect, "a fixed reply", _simplify(reply), request)
                continue
            request.reply = _sort_listings(request, _simplify(reply))
            request.returned, request.replica = len(log.entries), self._node.position
            request.proposal = self._node.responding
        if not self._unanswered and not self._run.is_over:
            log.after_ms(self._run.rng.choice((1, 1, 3, 10)), self._send_pipeline)

    def _send_pipeline(self) -> None:
        count = self._run.rng.choice((1, 1, 2, 3, 5))
        commands = [words for _ in range(count) for words in self._draw_request()]
        self._stream.data_received(b"".join(map(_encode, commands)))

    def _draw_request(self) -> list[Words]:
        """Draw a command, a WATCH or a MULTI block, record it, and return the commands to send."""
        rng, choice = self._run.rng, self._run.rng.below(20)
        if choice < 3:
            request = self._record((("WATCH", *rng.sample(NAMES, rng.choice((1, 1, 2)))),))
            self._watches.append(request)
            return [*request.commands]
        if choice == 3:
            self._watches = []
            if rng.chance(0.5):
                self._unanswered.append("OK")
                return [("UNWATCH",)]
            self._unanswered += ("OK", "QUEUED", "OK")
            return [("MULTI",), ("DEL", *NAMES), ("DISCARD",)]
        if choice >= (14 if self._watches else 8):
            words = draw_command(rng, rng.choice(self._run.kinds), rng.choice(NAMES))
            return [*self._record((words,)).commands]
        commands = draw_block(rng, self._run.kinds)
        self._unanswered += ("OK", *("QUEUED",) * len(commands))
        self._record(commands).watches, self._watches = tuple(self._watches), []
        return [("MULTI",), *commands, ("EXEC",)]

    def _record(self, commands: tuple[Words, ...]) -> Request:
        request = self._new_request(commands, called=len(self._run.log.entries))
        self._run.requests.append(request)
        self._unanswered.append(request)
        return request


def _force(key: str) -> ForceRelease:
    return ForceRelease(key, None, "hung", OPERATOR)


def _encode(words: Words) -> bytes:
    return redis_adapter.encode_command([word.encode() for word in words])


def _simplify(reply: Any) -> Any:
    """Convert a decoded Redis reply to the checker's form: text instead of bytes, and errors reduced to their kind."""
    if isinstance(reply, list):
        return [*map(_simplify, reply)]
    if not isinstance(reply, RedisErrorReply):
        return reply.decode() if isinstance(reply, bytes) else reply
    text = str(reply)
    if text.startswith(UNKNOWN_OUTCOME_ERROR):
        return redis_requests.UNKNOWN
    if text.startswith("REFUSED the limit"):
        return redis_requests.LIMIT_REACHED
    return Failure(text if text.startswith("UNKNOWN internal") else text.split()[0])


def _sort_listings(request: Request, reply: Any) -> Any:
    """Sort the names in the replies to KEYS and SCAN, whose order Redis leaves open."""
    if isinstance(reply, list):
        replies = [reply] if request.watches is None else reply
        for words, each in zip(request.commands, replies, strict=False):
            if words[0] in ("KEYS", "SCAN") and isinstance(each, list):
                (each if words[0] == "KEYS" else each[1]).sort()
    return reply
