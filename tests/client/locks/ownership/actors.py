"""The threads, pool jobs and tasks that run a program's steps, and the wrappers through which they call the client.

An actor runs one step at a time, when the test hands it one. Each step is a coroutine function, so that one text serves both
clients: with the blocking client it never suspends, and a thread runs it without an event loop.
"""

from __future__ import annotations

import asyncio
import contextvars
import enum
import functools
import queue
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, Final

from asgiref.sync import sync_to_async

from kit.waiting import WITHIN_SECONDS

Work = Callable[[], Awaitable[Any]]
Call = Callable[..., Awaitable[Any]]
"""Calls a function of the client with the given arguments, and returns its result."""


class Host(enum.Enum):
    """The kind of program that uses the client."""

    THREADS = "the blocking client on threads"
    TASKS = "the asynchronous client in tasks"
    BLOCKING_TASKS = "the blocking client in tasks"


class Carrier(enum.Enum):
    """What carries a call from the actor to the client."""

    DIRECT = "direct"
    GATHER = "gather"
    SHIELD = "shield"
    WAIT_FOR = "wait_for"
    TO_THREAD = "to_thread"
    SYNC_TO_ASYNC = "sync_to_async"
    EXECUTOR = "run_in_executor"
    OTHER_EXECUTOR = "run_in_other_executor"
    DEPENDENCY = "run_as_dependency"
    """A copy of the context on a reused thread that belongs to no executor, as for a `def` dependency of FastAPI."""


TASK_CARRIERS: Final = (Carrier.GATHER, Carrier.SHIELD, Carrier.WAIT_FOR)
EXECUTORS: Final = (Carrier.EXECUTOR, Carrier.OTHER_EXECUTOR)


@dataclass(frozen=True)
class Route:
    """How an actor calls the client: `gather(hf.acquire_lock(key))`, or if `is_wrapped`, `gather(a_function_that_calls_it())`."""

    carrier: Carrier = Carrier.DIRECT
    is_wrapped: bool = False

    @property
    def is_direct(self) -> bool:
        return self.carrier is Carrier.DIRECT

    @property
    def starts_task(self) -> bool:
        if self.carrier is Carrier.WAIT_FOR:
            return False  # it awaits in the caller's task
        return self.carrier in TASK_CARRIERS

    @property
    def changes_thread(self) -> bool:
        return not self.is_direct and self.carrier not in TASK_CARRIERS

    def describe(self, call: str) -> str:
        if self.is_direct:
            return call
        return f"{self.carrier.value}({'wrapper: ' if self.is_wrapped else ''}{call})"


DIRECT: Final = Route()


async def call_directly(function: Callable[..., Any], *arguments: object) -> Any:
    """Call a function of either client."""
    result = function(*arguments)
    return await result if isinstance(result, Coroutine) else result


def _call_without_loop(function: Callable[..., Any], *arguments: object) -> Any:
    try:
        call_directly(function, *arguments).send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a step on a thread has suspended")


async def _perform(work: Work, result: Future[Any]) -> None:
    try:
        result.set_result(await work())
    except Exception as error:  # noqa: BLE001 - the test judges it
        result.set_exception(error)


class ThreadActor:
    """A plain thread, or one job of `pool`."""

    def __init__(self, pool: Pool | None = None) -> None:
        self._inbox: queue.SimpleQueue[tuple[Work, Future[Any]] | None] = queue.SimpleQueue()
        if pool is None:
            thread = threading.Thread(target=self._serve, daemon=True)
            thread.start()
            self._join = thread.join
        else:
            self._join = pool.submit(self._serve).result

    def _serve(self) -> None:
        while item := self._inbox.get():
            _call_without_loop(_perform, *item)

    def start(self, work: Work) -> Future[Any]:
        result: Future[Any] = Future()
        self._inbox.put((work, result))
        return result

    def end(self) -> None:
        self._inbox.put(None)
        self._join(WITHIN_SECONDS)


class TaskActor:
    """A task with a context of its own."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._inbox: asyncio.Queue[tuple[Work, Future[Any]] | None] = asyncio.Queue()
        self._task = contextvars.Context().run(
            asyncio.run_coroutine_threadsafe, self._serve(), loop
        )

    async def _serve(self) -> None:
        try:
            while item := await self._inbox.get():
                await _perform(*item)
        except asyncio.CancelledError:
            return  # after a violation, the client is closed under the open blocks

    def start(self, work: Work) -> Future[Any]:
        result: Future[Any] = Future()
        self._loop.call_soon_threadsafe(self._inbox.put_nowait, (work, result))
        return result

    def end(self) -> None:
        self._loop.call_soon_threadsafe(self._inbox.put_nowait, None)
        self._task.result(WITHIN_SECONDS)


Actor = ThreadActor | TaskActor


class ReusedThread:
    """A thread that runs each job in a copy of its submitter's context, as the worker threads of anyio do."""

    def __init__(self) -> None:
        self._thread = ThreadActor()

    def submit(self, job: Callable[[], Any]) -> Future[Any]:
        context = contextvars.copy_context()
        return self._thread.start(lambda: call_directly(context.run, job))

    def shutdown(self) -> None:
        self._thread.end()


Pool = ThreadPoolExecutor | ReusedThread


class Cast:
    """The actors of one program, by name, and their pools. Each pool has one thread, so that every job reuses it."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._actors: dict[str, Actor] = {}
        self._pools: dict[Carrier, Pool] = {}
        self._exits = ExitStack()
        self._loop = None if host is Host.THREADS else self._start_loop()

    def _start_loop(self) -> asyncio.AbstractEventLoop:
        started: Future[tuple[asyncio.AbstractEventLoop, asyncio.Event]] = Future()

        async def serve() -> None:
            loop, stop = asyncio.get_running_loop(), asyncio.Event()
            if self._host is Host.BLOCKING_TASKS:
                loop.set_default_executor(self._ensure_pool(Carrier.EXECUTOR))
            started.set_result((loop, stop))
            await stop.wait()

        thread = threading.Thread(target=asyncio.run, args=(serve(),), daemon=True)
        thread.start()
        loop, stop = started.result(WITHIN_SECONDS)
        self._exits.callback(thread.join, WITHIN_SECONDS)
        self._exits.callback(loop.call_soon_threadsafe, stop.set)
        return loop

    def _ensure_pool(self, carrier: Carrier) -> Any:
        if carrier not in self._pools:
            pool = ReusedThread() if carrier is Carrier.DEPENDENCY else ThreadPoolExecutor(1)
            self._pools[carrier] = pool
            self._exits.callback(pool.shutdown)
        return self._pools[carrier]

    def add_thread(self, name: str) -> None:
        """Make `name` a plain thread, even among tasks."""
        self._actors[name] = ThreadActor()

    def add_job(self, name: str, pool: Carrier) -> None:
        """Make `name` the next job of a pool, which lasts until `end`."""
        self._actors[name] = ThreadActor(self._ensure_pool(pool))

    def start(self, name: str, work: Work) -> Future[Any]:
        """Hand `work` to an actor. An unknown name begins a new thread or task."""
        if name not in self._actors:
            self._actors[name] = ThreadActor() if self._loop is None else TaskActor(self._loop)
        return self._actors[name].start(work)

    def start_through(
        self, name: str, route: Route, body: Callable[[Call], Awaitable[Any]]
    ) -> Future[Any]:
        """Let an actor run `body`, which makes its calls of the client with the function that it is given."""
        carry = functools.partial(self._carry, route.carrier)
        if route.is_wrapped:
            return self.start(name, lambda: carry(body, call_directly))
        return self.start(name, lambda: body(carry))

    async def _carry(
        self, carrier: Carrier, function: Callable[..., Any], *arguments: object
    ) -> Any:
        job = functools.partial(_call_without_loop, function, *arguments)
        match carrier:
            case Carrier.DIRECT:
                return await call_directly(function, *arguments)
            case Carrier.GATHER:
                return (await asyncio.gather(function(*arguments)))[0]
            case Carrier.SHIELD:
                return await asyncio.shield(function(*arguments))
            case Carrier.WAIT_FOR:
                return await asyncio.wait_for(function(*arguments), WITHIN_SECONDS)
            case Carrier.TO_THREAD:
                return await asyncio.to_thread(job)
            case Carrier.SYNC_TO_ASYNC:
                pool = self._ensure_pool(Carrier.EXECUTOR)
                return await sync_to_async(job, thread_sensitive=False, executor=pool)()
        result = self._ensure_pool(carrier).submit(job)
        return result.result() if self._loop is None else await asyncio.wrap_future(result)

    def end(self, name: str) -> None:
        """Let an actor's thread, job or task end, and wait for that."""
        self._actors.pop(name).end()

    def close(self) -> None:
        with self._exits:
            for name in list(self._actors):
                self.end(name)
