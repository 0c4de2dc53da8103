"""Generated tasks that share one `AsyncSession` through `gather`, run with and without Holdfast.

Each task runs its statements, as plain code or as a handler. A *neighbour* acts when the last of these statements has returned,
which is when Holdfast asks whether the transaction has written. So the outcome without Holdfast does not depend on the schedule.

* **No interference:** the application sees the same rows, the same kinds of exceptions, and the same state of its pool.
* **Done** implies that the handler's rows are committed.
* **No needless doubt:** if nothing has failed, and the transaction has committed or has only read, all keys are done.

`HOLDFAST_TEST_TRANSACTIONS_SCALE=20` generates twenty times as many programs.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import random
from typing import NamedTuple

import pytest
from sqlalchemy import exc, text
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import holdfast
from holdfast.testing import Cluster

from .databases import Server

SCALE = int(os.environ.get("HOLDFAST_TEST_TRANSACTIONS_SCALE", "1"))
PROGRAMS_PER_ACT = 25 * SCALE
TTL_SECONDS = 600
READS_BESIDE_HANDLERS_MAX = 1000

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120 * SCALE)]

READS = ("read", "call", "call")
"""A "call" is a read whose text may write."""
WRITES = ("write", "hidden write", "hidden write")
FAULTS = ("fail", "cancel", "lose request", "lose reply")
UNDOING_ENDS = ("rollback", "close")
ACTS = ("read", "call", "write", "hidden write", "commit", *UNDOING_ENDS, *FAULTS)

_numbers = itertools.count()


class Task(NamedTuple):
    kind: str
    statements: tuple[str, ...]
    waits_for_neighbour: bool
    """Whether the task returns only after the neighbour has begun to act, so that its question is queued second."""
    turns: int
    """The turns of the event loop before the task returns."""


class Program(NamedTuple):
    first: str
    tasks: tuple[Task, ...]
    act: str
    turns: int
    """The turns of the event loop before the neighbour acts."""
    end: str

    @property
    def has_only_reads(self):
        statements = {self.first, self.act, *(it for each in self.tasks for it in each.statements)}
        return statements.isdisjoint(WRITES)


class Outcome(NamedTuple):
    """What the application can see of a run."""

    rows: frozenset[str]
    errors: dict[str, str]
    is_pool_sound: bool


def generate_program(act, seed):
    chance = random.Random(f"{act} {seed}")  # noqa: S311 - a test
    statements = chance.choice((READS, READS + WRITES))
    tasks = tuple(
        Task(
            kind=chance.choice(("once", "once", "payment", "plain")),
            statements=tuple(chance.choices(statements, k=chance.randrange(4))),
            waits_for_neighbour=chance.random() < 0.3,
            turns=chance.randrange(3),
        )
        for _ in range(chance.randint(1, 4))
    )
    end = chance.choice(("commit", "commit", *UNDOING_ENDS))
    return Program(chance.choice(READS), tasks, act, chance.randrange(4), end)


async def let_loop_turn(turns):
    for _ in range(turns):
        turned = asyncio.Event()
        asyncio.get_running_loop().call_soon(turned.set)
        await turned.wait()


class Run:
    """One run of `program`. Without `client`, a handler is plain code."""

    def __init__(self, server, engine, program, client=None):
        self._server, self._engine, self._program, self._client = server, engine, program, client
        self._number = next(_numbers)
        self._session = AsyncSession(engine)
        self._busy_tasks = len(program.tasks)
        self._all_idle, self._neighbour_acts = asyncio.Event(), asyncio.Event()
        self._errors = {}
        self.rows_by_key = {}

    async def execute(self):
        """Run the request and then a stranger's, and return the outcome."""
        await self._send(self._program.first)
        tasks = {f"{self._number}/{index}": it for index, it in enumerate(self._program.tasks)}
        await asyncio.gather(
            *(self._catch("task", self._run_task(key, task)) for key, task in tasks.items()),
            self._catch("neighbour", self._run_neighbour()),
        )
        await self._catch("end", getattr(self._session, self._program.end)())
        await self._catch("close", self._session.close())
        self._server.proxy.forget_interruptions()
        is_pool_sound = await self._serve_stranger()
        return Outcome(self._server.read_committed(self._number), self._errors, is_pool_sound)

    async def _catch(self, place, awaitable):
        try:
            await awaitable
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - compared
            is_loss = isinstance(error, exc.DBAPIError) and error.connection_invalidated
            self._errors[place] = "lost connection" if is_loss else type(error).__name__

    async def _send(self, statement, row="row"):
        await self._session.execute(
            text(self._server.write_statement(statement, self._number, row))
        )

    async def _run_task(self, key, task):
        rows = set()

        async def work(*_):
            try:
                for index, statement in enumerate(task.statements):
                    row = f"task {key.partition('/')[2]}, {index}"
                    await self._send(statement, row)
                    if statement in WRITES:
                        rows.add(row)
            finally:
                self._note_idle_task()
            if task.waits_for_neighbour:
                await self._neighbour_acts.wait()
            await let_loop_turn(task.turns)

        async def charge():
            return holdfast.Paid("id")

        if self._client is None or task.kind == "plain":
            await work()
            return
        self.rows_by_key[key] = rows
        if task.kind == "once":
            await self._client.once(key, transaction=self._session)(work)()
            return
        options = {"find": None, "book": work, "resend_for": 0, "transaction": self._session}
        await self._client.payment(key, **options)(charge)()

    def _note_idle_task(self):
        self._busy_tasks -= 1
        if self._busy_tasks == 0:
            self._all_idle.set()

    async def _run_neighbour(self):
        await self._all_idle.wait()
        await let_loop_turn(self._program.turns)
        self._neighbour_acts.set()
        act = self._program.act
        if act in ("commit", *UNDOING_ENDS):
            await getattr(self._session, act)()
        elif act.startswith("lose "):
            self._server.proxy.interrupt(0, act.removeprefix("lose "), "cut")
        elif act == "cancel":
            reading = asyncio.create_task(self._send("read"))
            await let_loop_turn(1)
            reading.cancel()
            await reading
        else:
            await self._send(act, "neighbour")

    async def _serve_stranger(self):
        """Commit an unrelated request on the pooled connection, and return whether that connection was usable."""
        if self._engine.pool.checkedout():
            return False
        try:
            async with self._engine.begin() as connection:
                # The server refuses this in a transaction that has already run a query.
                await connection.exec_driver_sql("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE")
        except exc.DBAPIError:
            return False
        return True


async def check_program(server, engine, cluster, client, program):
    bare = await Run(server, engine, program).execute()
    run = Run(server, engine, program, client)
    guarded = await run.execute()
    if program.act == "lose reply":  # a COMMIT takes effect if no question has met the loss first
        bare = bare._replace(rows=bare.rows if guarded.rows else frozenset())
    assert guarded == bare, program

    # No event follows for a handler that returns during the ROLLBACK of `close`, so a renewal frees its key.
    await cluster.advance(TTL_SECONDS if program.act == "close" else 1)
    assert not cluster.held(), program
    is_committed = "commit" in (program.act, program.end)
    is_disturbed = program.act in (*FAULTS, *UNDOING_ENDS)
    for key, rows in run.rows_by_key.items():
        state = (await client.read_lock(key)).closed.by
        # A rollback before a handler returns is that handler's own business.
        if state == "done" and program.act not in UNDOING_ENDS:
            assert rows <= guarded.rows, (key, program)
        if not is_disturbed and (is_committed or program.has_only_reads):
            assert state == "done", (key, program)


@pytest.fixture
def server(postgres_url):
    with contextlib.ExitStack() as stack:
        yield Server(postgres_url, stack)


@pytest.mark.sampled("driver")
@pytest.mark.parametrize("act", ACTS)
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
async def test_tasks_that_share_a_session_keep_the_three_properties(server, driver, act):
    engine = create_async_engine(server.url.set(drivername=f"postgresql+{driver}"), pool_size=1)
    try:
        async with Cluster() as cluster:
            client = cluster.connect(ttl=TTL_SECONDS)
            for seed in range(PROGRAMS_PER_ACT):
                await check_program(server, engine, cluster, client, generate_program(act, seed))
    finally:
        await engine.dispose()


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg_async"])
async def test_handlers_beside_a_task_that_keeps_reading_are_done_at_once(server, driver):
    engine = create_async_engine(server.url.set(drivername=f"postgresql+{driver}"))
    read, keys = text(server.write_statement("call", 0, "")), ["a", "b", "c"]
    async with Cluster() as cluster, AsyncSession(engine) as session:
        client = cluster.connect(ttl=TTL_SECONDS)

        @client.once("{key}", transaction=session)
        async def handle(key: str) -> None:
            await let_loop_turn(1)

        await session.execute(read)
        handlers = asyncio.gather(*map(handle, keys))
        for _ in range(READS_BESIDE_HANDLERS_MAX):
            if not handlers.done():
                await session.execute(read)
        assert handlers.done()
        assert [(await client.read_lock(each)).closed.by for each in keys] == ["done"] * len(keys)
    await engine.dispose()
