"""Differential tests: a SQL store and the lock table must give equal responses to random attempts on one virtual clock."""

from __future__ import annotations

import functools
import itertools
import random
from typing import TYPE_CHECKING, Any

import pytest
from sqlalchemy import NullPool, create_engine, event

import holdfast
from holdfast import wire
from holdfast.protocol.idempotency import derive_attempt_key
from holdfast.runtime.clock import BootClock
from holdfast.stores.memory.node import MemoryNode
from holdfast.stores.memory.transport import MemoryTransport
from holdfast.stores.sql import sweeping
from holdfast.stores.sql.connections import pipeline
from holdfast.testing.clock import VirtualClock, VirtualTime
from holdfast_jepsen.raw_calls import raw_call
from kit.mysql import SERVERS

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator
    from pathlib import Path

START_MS = 1_800_000_000_000
TTL_MS = 20_000
KEYS = ("k/a", "k/b", "k/c")
TOKEN_FIELDS = (
    "token",
    "fence",
    "recovering",
    "generation",
    "floor",
    "fences",
    "forced",
    "released",
)
UNEQUAL_FIELDS = ("detail", "previous_horizon", "type", "title", "status", "cluster_id")  # fmt: skip
"""Wording, and what depends on the store."""


class Side:
    """One of the two compared stores, with its tokens renumbered in order of appearance."""

    def __init__(self, transport: Any) -> None:
        self.transport = transport
        self.tokens: list[int] = []

    async def call(self, path: str, body: dict[str, Any]) -> tuple[int, Any]:
        if "token" in body:
            body = body | {"token": self.tokens[body["token"]]}
        answer = await raw_call(self.transport, "store", path, body, 20.0)
        # A SQL store shows the previous hold only while a key is free or shared.
        modes = {each["mode"] for each in answer.body.get("holders", ())}
        hidden = {"previous": None} if "exclusive" in modes else {}
        if path.startswith("/records/"):  # its floor also counts tokens that were never granted
            hidden["floor"] = None
        if provider_key := answer.body.get("idempotency_key"):
            # It depends on the generation, which is a token of this store.
            generation = answer.body.get("generation")
            assert provider_key == derive_attempt_key(body["keys"][0], generation)
            hidden["idempotency_key"] = "derived"
        return answer.status, self.number_tokens(answer.body | hidden)

    def number_tokens(self, value: Any, name: str = "") -> Any:
        if isinstance(value, dict):
            kept = sorted(each for each in value if each not in UNEQUAL_FIELDS)
            return {
                each: self.number_tokens(value[each], name if name in TOKEN_FIELDS else each)
                for each in kept
            }
        if name == "holders":  # of several keys, in no particular order
            value = sorted(value, key=lambda each: each["token"])
            value = [each | {"ttl_ms": None} for each in value]  # the lock table does not report it
        if name == "forced" and type(value) is list:
            value = sorted(value)
        if isinstance(value, list | tuple):
            return [
                self.number_tokens(each, name if name in TOKEN_FIELDS else "") for each in value
            ]
        if name not in TOKEN_FIELDS or type(value) is not int:
            return value
        if value not in self.tokens:
            self.tokens.append(value)
        return self.tokens.index(value)


class Walk:
    """A seeded sequence of requests, each of which goes to both stores."""

    def __init__(self, seed: int, table: Side, sql: Side, advance: Callable[[int], None]) -> None:
        self.draw = random.Random(seed)  # noqa: S311 - a repeatable test
        self.sides, self.advance = (table, sql), advance
        self.session = ""
        self.grants: list[tuple[int, dict[str, Any]]] = []
        self.history: list[str] = []
        self.states: set[str] = set()
        self.met: set[str] = set()

    async def call(self, path: str, **body: Any) -> Any:
        expected, found = [await each.call(path, body) for each in self.sides]
        if not path.endswith(("/read", "/renew")):
            self.history.append(f"{path} {body} -> {expected}")
        assert found == expected, "\n".join([*self.history[-10:], f"{path} {body}"])
        return expected[1]

    async def step(self, number: int) -> None:
        draw = self.draw
        if not self.session:
            self.session, self.grants = f"a-session-number-{number}", []
            await self.call("/sessions", session=self.session, ttl_ms=TTL_MS, owner=f"w{number}")
        steps = (self.acquire, self.mark, self.release, self.complete, self.resolve, self.end)
        (step,) = draw.choices(steps, (10, 8, 8, 1, 3, 3)) if self.grants else (self.acquire,)
        await step(number)
        if draw.random() < 0.3:
            self.advance(draw.choice((1, 2, 5)))
        if self.session:
            await self.call("/sessions/renew", session=self.session)
        await self.call("/locks/read", key=draw.choice(KEYS))
        by = draw.choice((None, "in_doubt", "pending", "done"))
        listed = await self.call("/closed/read", prefix="k/", by=by)
        self.states |= {each["by"] for each in listed["closed"]}
        if not self.grants:
            await self.resolve(number)

    def draw_hold(self) -> dict[str, Any]:
        return {"session": self.session, "token": self.draw.choice(self.grants[-2:])[0]}

    def draw_flags(self) -> dict[str, bool]:
        return {}

    async def acquire(self, number: int) -> None:
        draw = self.draw
        attempt = {
            "digest": draw.choice("ddddde"),
            "recover": draw.random() < 0.8,
            "arguments": draw.choice((None, f'{{"n":{number}}}')),
            "lookup": draw.random() < 0.4,
            "any_digest": draw.random() < 0.2,
            **self.draw_flags(),
        }
        keys = [draw.choice(KEYS), *draw.choice(([], [], ["customer"]))]
        body = {"session": self.session, "keys": keys, "request_id": number, "attempt": attempt}
        body["context"] = f"task {number}"
        if self.grants and draw.random() < 0.15:
            await self.call("/locks/acquire", **self.grants[-1][1])
        elif "token" in (grant := await self.call("/locks/acquire", **body)):
            self.grants.append((grant["token"], body))

    async def mark(self, _: int) -> None:
        mark = self.draw.choice(("lookup", "lookup", "body", "not_done", "pending", "pending"))
        delay_ms = self.draw.choice((0, 3_000, 60_000, 600_000)) if mark == "pending" else None
        await self.call("/locks/mark", **self.draw_hold(), mark=mark, check_after_ms=delay_ms)

    async def release(self, number: int) -> None:
        outcome = self.draw.choice((None, "failed", "unclean", "no_effect", "unused", "cancel"))
        if outcome == "cancel":
            request_id = self.grants[-1][1]["request_id"]
            await self.call("/locks/cancel", session=self.session, request_id=request_id)
        else:
            error = outcome and self.draw.choice((None, f"Error{number}"))
            await self.call("/locks/release", **self.draw_hold(), outcome=outcome, error=error)

    async def complete(self, _: int) -> None:
        result = self.draw.choice(("r", wire.build_error_result("Declined")))
        await self.call("/locks/complete", **self.draw_hold(), result=result, retain_ms=30_000)

    async def resolve(self, _: int) -> None:
        key = self.draw.choice(KEYS)
        for closed in (await self.call("/closed/read", prefix=key))["closed"]:
            done = {"result": "by hand", "retain_ms": 30_000}
            how = self.draw.choice(({}, {"new_idempotency_key": True}, done))
            body = {"key": key, "token": closed["token"], "reason": "r", "operator": "o"}
            seen = closed["result"] or closed.get("doubt", {}).get("note", "")
            whole = {"recorded": seen, "pending": self.draw.choice(("no", "yes", "overdue"))}
            condition = self.draw.choice(({}, {"recorded": seen}, {"recorded": ""}, whole))
            for _ in range(1 + len(condition)):
                await self.call("/locks/resolve", **body, **how, **condition)

    async def end(self, _: int) -> None:
        if self.draw.random() < 0.3:
            await self.call("/sessions/close", session=self.session)
        else:
            self.history.append("the lease runs out")
            self.advance(TTL_MS // 1000 + self.draw.choice((0, 7)))
        self.session, self.grants = "", []


class PaymentWalk(Walk):
    """A random request sequence that consists mostly of payment attempts, and also moves records between the stores."""

    @functools.cached_property
    def after_reopening(self) -> Iterator[Callable[[int], Awaitable[None]]]:
        return itertools.cycle((self.give_back, self.leave_note, self.end))

    async def step(self, number: int) -> None:
        await super().step(number)
        if number % 3 == 0:
            await self.compare_exports(number)

    def draw_flags(self) -> dict[str, bool]:
        is_payment = self.draw.random() < 0.75
        return {"payment": is_payment, "reopen": is_payment and self.draw.random() < 0.7}

    async def acquire(self, number: int) -> None:
        done = (await self.call("/closed/read", prefix="k/", by="done"))["closed"]
        await super().acquire(number)
        for each in done:
            if (await self.call("/locks/read", key=each["key"]))["closed"] is None:
                self.met.add("reopened")
                await next(self.after_reopening)(number)
                return

    async def give_back(self, _: int) -> None:
        hold = {"session": self.session, "token": self.grants[-1][0]}
        await self.call("/locks/release", **hold, outcome=self.draw.choice(("unused", "no_effect")))
        lock = await self.call("/locks/read", key=self.grants[-1][1]["keys"][0])
        if lock["closed"] and lock["closed"]["by"] in ("done", "declined"):
            self.met.add("given back as finished")
        await self.call("/locks/complete", **self.draw_hold(), result="r", retain_ms=30_000)

    async def mark(self, number: int) -> None:
        (step,) = self.draw.choices((super().mark, self.complete, self.leave_note), (2, 3, 3))
        await step(number)

    async def leave_note(self, number: int) -> None:
        mark = {"mark": "pending", "check_after_ms": 0, "note": f'note \0\x02"é {number}'}
        await self.call("/locks/mark", **self.draw_hold(), **mark)

    async def compare_exports(self, number: int) -> None:
        pages = [
            (await each.call("/records/read", {"prefix": "k/"}))[1]["records"]
            for each in self.sides
        ]
        assert pages[0] == pages[1], "\n".join(self.history[-10:])
        for record in pages[0]:
            doubt = record.get("doubt", {})
            self.met |= {"exported note"} if doubt.get("note") else set()
            self.met |= {"exported first age"} if doubt.get("first_age_ms") else set()
            if "note" in doubt and self.draw.random() < 0.3:
                copy = {"key": f"moved/{number}", "digest": record["digest"], "doubt": doubt}
                await self.import_copy(copy)
                return

    async def import_copy(self, record: dict[str, Any]) -> None:
        for side in self.sides:
            body = {"records": [record], "floor": 0, "prefix": "moved/", "operator": "o"}
            assert (await side.call("/records/import", body))[1]["outcomes"] == ["added"]
            page = (await side.call("/records/read", {"prefix": record["key"]}))[1]
            assert page["records"][0] == record
        self.met.add("imported")


class SharingWalk(Walk):
    """Random requests of three sessions with different TTLs: readers, permits, writers and attempts, some of them forced."""

    TTLS_MS = (6_000, 13_000, 40_000)

    @functools.cached_property
    def sessions(self):
        return {}

    async def step(self, number):
        draw = self.draw
        ttl_ms = draw.choice(self.TTLS_MS)
        self.session = self.sessions.get(ttl_ms)
        if not self.session or "code" in await self.call("/sessions/renew", session=self.session):
            self.grants = [each for each in self.grants if each[1]["session"] != self.session]
            self.session = self.sessions[ttl_ms] = f"a-session-number-{number:03}"
            await self.call("/sessions", session=self.session, ttl_ms=ttl_ms, owner=f"w{number}")
        steps = (self.acquire, self.release, self.force, self.repeat, self.resolve, self.close)
        (step,) = draw.choices(steps, (14, 6, 3, 2, 2, 1)) if self.list_own() else (self.acquire,)
        await step(number)
        if draw.random() < 0.4:
            self.advance(draw.choice((1, 2, 5)))
        for key in KEYS:
            lock = await self.call("/locks/read", key=key)
            if len(lock["holders"]) > 1:
                self.met.add("permits" if lock["holders"][0]["limit"] else "readers")
            if lock["holders"] and lock["previous"]:
                self.met.add(f"member {lock['previous']['ended']}")
        listings = [(await each.call("/locks/read", {"prefix": "k/"}))[1] for each in self.sides]
        table, sql = (
            [lock["key"] for lock in each["locks"] if not lock["closed"]] for each in listings
        )
        assert sql == table

    def list_own(self):
        return [each for each in self.grants if each[1]["session"] == self.session][-3:]

    async def acquire(self, number):
        kinds = (
            {"mode": "shared"},
            {"mode": "shared", "limit": 3},
            {},
            {"attempt": {"digest": "d", "recover": True}},
        )
        (kind,) = self.draw.choices(kinds, (6, 5, 1, 1))
        keys = self.draw.sample(KEYS, self.draw.choice((1, 1, 2)))
        if len(keys) > 1 and (await self.call("/closed/read", prefix="k/"))["closed"]:
            keys.pop()  # with two reasons for a refusal, each store may name another
        body = {
            "session": self.session,
            "keys": keys,
            "request_id": number,
            "context": f"né {number}",
            **kind,
        }
        answer = await self.call("/locks/acquire", **body)
        if "code" in answer:
            self.met.add(answer["code"])
        else:
            self.grants.append((answer["token"], body))

    async def repeat(self, _):
        _, body = self.draw.choice(self.list_own())
        await self.call("/locks/acquire", **body)

    async def release(self, _):
        token, _ = self.draw.choice(self.list_own())
        outcome = self.draw.choice((None, None, "failed", "unused"))
        await self.call("/locks/release", session=self.session, token=token, outcome=outcome)

    async def force(self, _):
        token, body = self.draw.choice(self.grants[-4:])
        key = self.draw.choice([*body["keys"], *body["keys"], KEYS[0]])
        holders = (await self.call("/locks/read", key=key))["holders"]
        if holders and holders[0]["mode"] == "exclusive":
            token = holders[0]["token"]  # how an earlier hold ended is not kept
        condition = self.draw.choice(({"token": token}, {"token": token}, {}))
        for _ in range(2):
            await self.call("/locks/force-release", key=key, reason="r", operator="o", **condition)

    async def close(self, _):
        await self.call("/sessions/close", session=self.session)


def install_clock(url: str, engine: Any, read_ms: Callable[[], int]) -> Callable[[], None]:
    """Replace the database's clock, and return the function to call after the time has changed."""
    if url.startswith("sqlite"):

        @event.listens_for(engine, "connect")
        def replace_julianday(connection: Any, _: object) -> None:
            connection.create_function(
                "julianday", 1, lambda _: (read_ms() + 0.5) / 86_400_000 + 2_440_587.5
            )

        return lambda: None
    if url.startswith(tuple(SERVERS)):

        @event.listens_for(engine, "begin")
        def set_time(connection: Any) -> None:
            connection.exec_driver_sql(f"SET timestamp = {read_ms() // 1000}")

        return lambda: None

    @event.listens_for(engine, "begin")
    def prefer_public_functions(connection: Any) -> None:
        connection.exec_driver_sql("SET LOCAL search_path = public, pg_catalog")

    def update() -> None:
        with create_engine(url, poolclass=NullPool).begin() as connection:
            connection.exec_driver_sql(
                "CREATE OR REPLACE FUNCTION public.clock_timestamp() RETURNS timestamptz"
                f" LANGUAGE sql AS 'SELECT to_timestamp({read_ms() // 1000})'"
            )

    update()
    return update


MET_BY_SHARING = {"readers", "permits", "held", "conflict", "member expired", "member released"}
MET_BY_PAYMENTS = {
    "reopened",
    "given back as finished",
    "exported note",
    "exported first age",
    "imported",
}
KINDS = (Walk, PaymentWalk, SharingWalk)
POSTGRES = pytest.mark.needs("postgres_server")
MYSQL = pytest.mark.needs("mysql_server")
MARIADB = pytest.mark.needs("mariadb_server")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("store", "seed", "kind"),
    [
        ("sqlite", 1, Walk),
        *(
            pytest.param("sqlite", 1, kind, marks=pytest.mark.release)
            for kind in (SharingWalk, PaymentWalk)
        ),
        *(pytest.param("sqlite", 0, kind, marks=pytest.mark.release) for kind in KINDS),
        pytest.param("postgres", 2, SharingWalk, marks=POSTGRES),
        pytest.param("mysql", 3, SharingWalk, marks=[MYSQL, pytest.mark.release]),
        pytest.param("postgres", 3, PaymentWalk, marks=[POSTGRES, pytest.mark.release]),
        # This driver has no pipeline.
        pytest.param("psycopg2", 4, Walk, marks=[POSTGRES, pytest.mark.release]),
        pytest.param("mysql", 5, PaymentWalk, marks=MYSQL),
        pytest.param("mariadb without a pipeline", 7, Walk, marks=[MARIADB, pytest.mark.release]),
    ],
)
async def test_random_attempts_marks_and_crashes_give_the_responses_of_the_lock_table(
    store: str,
    seed: int,
    kind: type[Walk],
    request: pytest.FixtureRequest,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A SQL store must give the same responses as the in-memory store to random sequences of operations.

    In half of the runs, the SQL store cleans up old rows very often, which must not change any response.
    """
    monkeypatch.setattr(sweeping, "SWEEP_EVERY_MS", 1_000 if seed % 2 else START_MS)
    url = f"sqlite:///{tmp_path / 'locks.db'}"
    if store.endswith("without a pipeline"):
        monkeypatch.setattr(pipeline, "enable_pipelines", lambda *_: None)
    if (server := store.split()[0].replace("psycopg2", "postgres")) != "sqlite":
        url = request.getfixturevalue(f"{server}_url")
    url = url.replace("+psycopg:", "+psycopg2:") if store == "psycopg2" else url
    time = VirtualTime()
    origin = time.now()

    def read_ms() -> int:
        return START_MS + round((time.now() - origin) * 1000)

    node = MemoryNode(VirtualClock(time), wall_ms=read_ms)
    async with holdfast.connect(url) as client:
        transport: Any = client._transport
        update_clock = install_clock(url, transport._store._engine, read_ms)

        def advance(seconds: int) -> None:
            for _ in range(
                seconds
            ):  # the table dates an expiry by the wall time at which it notices it
                time.move_to(time.now() + 1)
                node.query_table(lambda _: None)
            update_clock()

        if server in ("mysql", "mariadb"):  # only there does a new store verify
            await client.end_verification(reason="a new store", operator="test")
        walk = kind(seed, Side(MemoryTransport(node, BootClock())), Side(transport), advance)
        for number in range(1, 250):
            await walk.step(number)
    assert kind is SharingWalk or walk.states >= {"in_doubt", "pending", "done"}
    assert (
        walk.met >= {PaymentWalk: MET_BY_PAYMENTS, SharingWalk: MET_BY_SHARING, Walk: set()}[kind]
    )
