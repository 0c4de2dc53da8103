"""Differential test: Redis and the lock table must give equal responses to random requests, waits included, on one virtual clock.

The lock table grants a waiter by itself, while Redis waits for its poll. So after each step the test polls every waiter, first
those that the table has answered. `HOLDFAST_TEST_REDIS_SEEDS=200` tries more sequences in the release tier.
Odd seeds send their acquires and releases in batches.
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import random
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import pytest
import redis

import holdfast
from holdfast.runtime.clock import BootClock
from holdfast.stores.base import Refusal
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.redis import store as redis_store
from holdfast.stores.redis.functions import PREFIX
from holdfast.stores.redis.scripts import CHANNEL, SCRIPTS
from holdfast.stores.waiting import QueuedAcquireState
from holdfast.testing.clock import VirtualClock, VirtualTime
from holdfast.wire import Code
from holdfast_jepsen.raw_calls import raw_call
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Iterator

SEEDS = int(os.environ.get("HOLDFAST_TEST_REDIS_SEEDS", "8"))
GATE_SEEDS = (2,)
"""This sequence meets all of `STATES_TO_MEET`."""
STEPS = 300
START_SECONDS = 1_800_000_000
PATIENCE_SECONDS = 60.0
TTL_SECONDS = (17, 29, 47, 83, 300)
WAIT_SECONDS = (11, 30)
KEYS = ("k/a", "k/b", "k/c")
TERMS = (
    {},
    {"mode": "shared"},
    {"mode": "shared", "limit": 2},
    {"mode": "shared", "limit": 3},
)
TOKEN_FIELDS = ("token", "fence", "fences", "floor", "forced", "released")
UNEQUAL_FIELDS = ("detail", "previous_horizon", "cluster_id", "session_ref", "ttl_ms", "type", "title", "status")  # fmt: skip
"""Wording, and what depends on the store."""
STATES_TO_MEET = {
    "several readers",
    "several permits",
    "held",
    "conflict",
    "not_held",
    "wait_timeout",
    "session_expired",
    "a reader waited",
    "a permit waited",
    "a writer waited",
    "a writer between readers",
    "a share of several keys",
    "a force of several holds",
    "after expired",
    "after forced",
    "after released",
}


class Side:
    """One of the two compared stores, with its tokens renumbered in order of appearance."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport
        self._tokens: list[int] = []

    async def send(self, path: str, body: dict[str, Any]) -> dict[str, Any]:
        if "token" in body:
            body = body | {"token": self._tokens[body["token"]]}
        return dict((await raw_call(self._transport, "store", path, body, PATIENCE_SECONDS)).body)

    def normalize(self, value: Any, name: str = "") -> Any:
        if isinstance(value, dict):
            # A read of Redis does not show the previous hold.
            hidden = (*UNEQUAL_FIELDS, "previous") if "waiters" in value else UNEQUAL_FIELDS
            return {
                each: self.normalize(value[each], name if name in TOKEN_FIELDS else each)
                for each in sorted(value)
                if each not in hidden
            }
        if name == "holders":  # of several keys, in no particular order
            value = sorted(value, key=lambda each: each["token"])
        if isinstance(value, list | tuple):
            return [self.normalize(each, name if name in TOKEN_FIELDS else "") for each in value]
        if name not in TOKEN_FIELDS or type(value) is not int:
            return value
        if value not in self._tokens:
            self._tokens.append(value)
        return self._tokens.index(value)


@dataclass
class Waiter:
    """An acquire that waits in both stores: under `number` in Redis, and as `task` in the lock table."""

    body: dict[str, Any]
    number: int
    task: asyncio.Task[dict[str, Any]]


class Walk:
    """A seeded sequence of requests of several sessions, each of which goes to both stores."""

    def __init__(self, seed: int, transport: Any, server: redis.Redis, notifications: Any) -> None:
        self._draw = random.Random(seed)  # noqa: S311 - a repeatable test
        self._server, self._notifications = server, notifications
        self._time = VirtualTime()
        self._origin = self._time.now()
        self._seconds = 0
        self._node = MemoryNode(VirtualClock(self._time), wall_ms=lambda: self._seconds * 1000)
        self._table = Side(MemoryTransport(self._node, BootClock()))
        self._redis = Side(transport)
        self._deadlines: set[int] = set()
        self._sessions: dict[int, str] = {}
        self._session = ""
        self._usual_terms = dict(zip(KEYS, (TERMS[1], TERMS[1], TERMS[2]), strict=True))
        self._requests: list[dict[str, Any]] = []
        self._grants: list[tuple[int, dict[str, Any]]] = []
        self._history: list[str] = []
        self.waiters: list[Waiter] = []
        self.met: set[str] = set()
        self._move_clocks(0)

    async def step(self, number: int) -> None:
        # Two deadlines at one instant could end in either order.
        while self._deadlines & {self._seconds + each for each in TTL_SECONDS + WAIT_SECONDS}:
            await self._advance(1)
        await self._choose_session(number)
        weights = {
            self._acquire: 24,
            self._release: 4,
            self._release_for_waiter: 8,
            self._cancel: 2,
            self._repeat: 2,
            self._force: 2,
            self._close: 1,
        }
        (step,) = self._draw.choices(list(weights), list(weights.values()))
        await step(number)
        await self._settle_waiters(expects_notifications=True)
        if self._draw.random() < 0.2:
            await self._advance(self._draw.choice((1, 3, 12)))
        for lock in (await self._call("/locks/read", prefix="k/"))["locks"]:
            if len(lock["holders"]) > 1:
                self.met.add(f"several {'permits' if lock['holders'][0]['limit'] else 'readers'}")
            modes = [each["mode"] for each in (*lock["holders"][:1], *lock["waiters"][:2])]
            if modes == ["shared", "exclusive", "shared"]:
                self.met.add("a writer between readers")

    async def close_all(self) -> None:
        for session in self._sessions.values():
            self._session = session
            await self._close(0)
            await self._settle_waiters(expects_notifications=True)

    # -- the steps

    async def _choose_session(self, number: int) -> None:
        ttl = self._draw.choice(TTL_SECONDS)
        self._deadlines.add(self._seconds + ttl)
        session = self._sessions.get(ttl)
        if not session or "code" in await self._call("/sessions/renew", session=session):
            session = self._sessions[ttl] = f"a-session-number-{number:03}"
            await self._call("/sessions", session=session, ttl_ms=ttl * 1000, owner=f"w{number}")
        self._session = session

    async def _acquire(self, number: int) -> None:
        draw = self._draw
        keys = draw.sample(KEYS, draw.choice((1, 1, 1, 2)))
        if draw.random() < 0.05:
            self._usual_terms[keys[0]] = draw.choice(TERMS[1:])
        terms = self._usual_terms[keys[0]] if draw.random() < 0.75 else draw.choice(TERMS[:2])
        wait = draw.choice((0, *WAIT_SECONDS))
        self._deadlines.add(self._seconds + wait)
        body = {"session": self._session, "request_id": number, "keys": keys, **terms}
        body |= {"wait_ms": wait * 1000, "context": f"né {number}"}
        self._requests.append(body)
        found = await self._redis.send("/locks/acquire", body)
        if "waiter" not in found:
            expected = await self._table.send("/locks/acquire", body)
            self._note_outcome(body, self._compare(f"acquire {body}", expected, found))
            return
        self._history.append(f"wait {body}")
        task = asyncio.create_task(self._table.send("/locks/acquire", body))
        self.waiters.append(Waiter(body, found["waiter"], task))
        await until(lambda: task.done() or number in self._list_queued_requests())

    def _list_queued_requests(self) -> set[int | None]:
        return self._node.query_table(
            lambda table: {each.request_id for each in table.state.waiters.values()}
        )

    async def _release(self, _: int) -> None:
        own = [token for token, body in self._grants if body["session"] == self._session]
        for token in self._draw.sample(own[-4:], min(2, len(own))):
            outcome = self._draw.choice((None, None, "failed", "unused"))
            await self._call("/locks/release", session=self._session, token=token, outcome=outcome)
            await self._settle_waiters(expects_notifications=True)

    async def _release_for_waiter(self, _: int) -> None:
        """Release the holds in the way of the oldest waiter, because few waits would otherwise end with a grant."""
        for key in self.waiters[0].body["keys"] if self.waiters else ():
            held = {each["token"] for each in (await self._call("/locks/read", key=key))["holders"]}
            for token, body in [each for each in self._grants if each[0] in held]:
                await self._call("/locks/release", session=body["session"], token=token)
                await self._settle_waiters(expects_notifications=True)

    def _list_own_requests(self) -> list[dict[str, Any]]:
        return [each for each in self._requests if each["session"] == self._session]

    async def _cancel(self, _: int) -> None:
        for body in self._list_own_requests()[-1:]:
            await self._call("/locks/cancel", session=self._session, request_id=body["request_id"])

    async def _repeat(self, _: int) -> None:
        for _, body in self._grants[-6:]:
            await self._call("/locks/acquire", **body)

    async def _force(self, _: int) -> None:
        key = self._draw.choice(KEYS)
        holders = (await self._call("/locks/read", key=key))["holders"]
        tokens = [each["token"] for each in holders]
        if not holders or holders[0]["mode"] == "shared":  # an exclusive hold hides the last one
            tokens += [token for token, body in self._grants if key in body["keys"]][-2:]
        condition = self._draw.choice([{}, *({"token": each} for each in tokens)])
        for _ in range(1 + len(condition)):
            body = {"key": key, "reason": "r", "operator": "o", **condition}
            forced = await self._call("/locks/force-release", **body)
            if len(forced.get("released", ())) > 1:
                self.met.add("a force of several holds")

    async def _close(self, _: int) -> None:
        await self._call("/sessions/close", session=self._session)

    # -- time and waiters

    async def _advance(self, seconds: int) -> None:
        """Let time pass, and stop at each deadline, as waiters do."""
        end = self._seconds + seconds
        for stop in sorted(
            {end, *(each for each in self._deadlines if self._seconds < each < end)}
        ):
            self._history.append(f"time {stop}")
            self._move_clocks(stop)
            await self._settle_waiters(expects_notifications=False)

    def _move_clocks(self, seconds: int) -> None:
        self._seconds = seconds
        self._time.move_to(self._origin + seconds)
        self._node.query_table(lambda _: None)
        self._server.hset(f"{PREFIX}clock", mapping={"s": START_SECONDS + seconds, "us": 0})

    async def _settle_waiters(self, *, expects_notifications: bool) -> None:
        """Check that Redis answers the waiters that the table has answered, after notifying them, and no others."""
        queued = self._list_queued_requests()
        answered = [each for each in self.waiters if each.body["request_id"] not in queued]
        outcomes = [(await each.task, each) for each in answered]
        notified: set[int] = set()
        for expected, waiter in sorted(outcomes, key=lambda each: each[0].get("token", 0)):
            self.waiters.remove(waiter)
            notified |= self._read_notifications()
            if "token" in expected and expects_notifications:
                assert waiter.number in notified, self._explain(f"nothing woke {waiter.body}")
            found = await self._redis.send("/locks/acquire", waiter.body)
            expected["waited_ms"] = found["waited_ms"] = None  # the client of a store measures it
            outcome = self._compare(f"poll {waiter.body}", expected, found)
            self._note_outcome(waiter.body, outcome)
            if "token" in outcome:
                kind = "reader" if "mode" in waiter.body else "writer"
                self.met.add(f"a {'permit' if 'limit' in waiter.body else kind} waited")
        for waiter in self.waiters:
            found = await self._redis.send("/locks/acquire", waiter.body)
            assert "waiter" in found, self._explain(f"{waiter.body} got {found}")
        self._read_notifications()

    def _read_notifications(self) -> set[int]:
        """Return the numbers of the waiters that Redis has notified since the last call."""
        self._server.publish(CHANNEL, "end")
        numbers = set()
        while (data := self._notifications.get_message(timeout=PATIENCE_SECONDS)["data"]) != b"end":
            numbers.add(int(data))
        return numbers

    # -- comparing

    async def _call(self, path: str, **body: Any) -> Any:
        expected, found = [await each.send(path, body) for each in (self._table, self._redis)]
        return self._compare(f"{path} {body}", expected, found)

    def _compare(self, request: str, expected: Any, found: Any) -> Any:
        expected, found = self._table.normalize(expected), self._redis.normalize(found)
        assert found == expected, self._explain(f"{request}\ntable: {expected}\nredis: {found}")
        if not request.startswith("/locks/read"):
            self._history.append(f"{request} -> {expected}")
        if "code" in expected:
            self.met.add(expected["code"])
        return expected

    def _explain(self, problem: str) -> str:
        return "\n".join([*self._history[-15:], problem])

    def _note_outcome(self, body: dict[str, Any], outcome: dict[str, Any]) -> None:
        if "token" not in outcome:
            return
        self._grants.append((outcome["token"], body))
        if "mode" in body and len(body["keys"]) > 1:
            self.met.add("a share of several keys")
        if len(body["keys"]) == 1 and outcome["previous"]:
            self.met.add(f"after {outcome['previous']['ended']}")


@pytest.fixture
def server(redis_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[redis.Redis]:
    """Yield a client of the server. The store then reads its time from the key `clock`, and an acquire makes only one poll."""

    async def poll_once(_request: object, poll: Any, *_: object) -> Any:
        result = await poll(False)
        if isinstance(result, QueuedAcquireState):
            raise Refusal(Code.OVERLOADED, "the request waits", waiter=result.number)
        return result

    clock = "call('HMGET', P .. 'clock', 's', 'us')"
    scripts = {name: source.replace("call('TIME')", clock) for name, source in SCRIPTS.items()}
    hashes = {
        name: hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()
        for name, source in scripts.items()
    }
    monkeypatch.setattr(redis_store, "SCRIPTS", scripts)
    monkeypatch.setattr(redis_store, "_SHA", hashes)
    monkeypatch.setattr(redis_store, "wait_for_grant", poll_once)
    with redis.Redis.from_url(redis_url) as made:
        yield made


@pytest.mark.parametrize(
    "seed",
    [
        each if each in GATE_SEEDS else pytest.param(each, marks=pytest.mark.release)
        for each in range(SEEDS)
    ],
)
async def test_random_locks_shares_and_waits_give_the_responses_of_the_lock_table(
    seed: int, redis_url: str, server: redis.Redis, monkeypatch: pytest.MonkeyPatch
) -> None:
    if seed % 2:
        monkeypatch.setattr(redis_store, "CALLS_FOR_BATCH_MIN", 1)
    async with holdfast.connect(redis_url) as client:
        with server.pubsub() as notifications:
            notifications.subscribe(CHANNEL)
            assert notifications.get_message(timeout=PATIENCE_SECONDS)["type"] == "subscribe"
            walk = Walk(seed, client._transport, server, notifications)
            try:
                for number in range(1, STEPS):
                    await walk.step(number)
                await walk.close_all()
            finally:
                for each in walk.waiters:
                    each.task.cancel()
                await asyncio.gather(*(each.task for each in walk.waiters), return_exceptions=True)
    kinds = {each.decode().removeprefix(PREFIX).partition(":")[0] for each in server.scan_iter()}
    assert kinds == {"clock", "token", "number", "horizon", "ended", "k", "es", "s"}
    assert server.keys(f"{PREFIX}s:*") == [f"{PREFIX}s:!store".encode()]
    if seed in GATE_SEEDS:
        assert STATES_TO_MEET - walk.met == set()
