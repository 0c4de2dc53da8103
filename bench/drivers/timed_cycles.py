"""Client processes for `sustained.py`, which record the arrival and the end of every cycle.

    parent:  start the processes ............... send the common start ............ collect the recordings
    client:  connect, run one cycle, say "ready" ..................... run cycles, send the recording, exit

All times are on the system-wide `perf_counter`. At a fixed rate, a late cycle keeps its scheduled arrival, so its delay counts.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import inspect
import itertools
import os
import time
from array import array
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from time import perf_counter
from typing import Any, Final

import uvloop
from measuring import SPAWN
from worker import new_payment

from drivers.clients import CLIENTS, AsyncCycle, Cycle

LATE_SECONDS_MAX: Final = 20.0
"""How long after the end of a load its late arrivals are still served. The others count as failed."""
RESPONSE_SECONDS_MAX: Final = 120.0
PAUSE_AFTER_ERROR_SECONDS: Final = 0.01


@dataclass(frozen=True)
class Load:
    """A load from a client of `CLIENTS`. `rate` is in arrivals a second, or None for saturation."""

    client: str
    address: Any
    processes: int
    tasks: int
    seconds: float
    rate: float | None


@dataclass
class Recording:
    """The cycles of one process. `times` alternates between the arrival and the end of each successful cycle."""

    times: array[float] = field(default_factory=lambda: array("d"))
    errors: Counter[str] = field(default_factory=Counter)
    cpu_seconds: float = 0.0


def schedule_arrivals(load: Load, index: int, start: float) -> Iterator[float]:
    """Yield the arrival times of the process with this index."""
    end = start + load.seconds
    for number in itertools.count(index, load.processes):
        now = perf_counter()
        due = start + number / load.rate if load.rate else max(start, now)
        if due >= end or now >= end + LATE_SECONDS_MAX:
            return
        yield due


def _run_blocking(cycle: Cycle, arrivals: Iterator[float], recording: Recording) -> None:
    for due in arrivals:
        if (early := due - perf_counter()) > 0:
            time.sleep(early)
        try:
            cycle(new_payment())
            recording.times.extend((due, perf_counter()))
        except Exception as error:  # noqa: BLE001 - each library has its own errors; the result names them
            recording.errors[type(error).__name__] += 1
            time.sleep(PAUSE_AFTER_ERROR_SECONDS)


async def _run_task(cycle: AsyncCycle, arrivals: Iterator[float], recording: Recording) -> None:
    for due in arrivals:
        while (early := due - perf_counter()) > 0:  # noqa: ASYNC110 - the loop's timers round to milliseconds
            await asyncio.sleep(max(early, 0.001))
        try:
            await cycle(new_payment())
            recording.times.extend((due, perf_counter()))
        except Exception as error:  # noqa: BLE001 - each library has its own errors; the result names them
            recording.errors[type(error).__name__] += 1
            await asyncio.sleep(PAUSE_AFTER_ERROR_SECONDS)


def _receive(pipe: Connection, seconds: float = RESPONSE_SECONDS_MAX) -> Any:
    if not pipe.poll(seconds):
        raise TimeoutError(f"a process of the benchmark sent nothing for {seconds:.0f} s")
    try:
        return pipe.recv()
    except EOFError:
        raise RuntimeError("a process of the benchmark failed; see its traceback above") from None


def _run_client(pipe: Connection, load: Load, index: int) -> None:
    connect, recording = CLIENTS[load.client][1], Recording()

    def wait_for_start() -> Iterator[float]:
        gc.collect()
        gc.freeze()  # for all systems alike: a collection in the client is not the server's pause
        pipe.send("ready")
        start = _receive(pipe)
        recording.cpu_seconds -= time.process_time()
        return schedule_arrivals(load, index, start)

    async def run_tasks() -> None:
        cycle = await connect(load.address)
        await cycle(new_payment())
        arrivals = await asyncio.to_thread(wait_for_start)
        await asyncio.gather(*(_run_task(cycle, arrivals, recording) for _ in range(load.tasks)))

    if inspect.iscoroutinefunction(connect):
        uvloop.new_event_loop().run_until_complete(run_tasks())
    else:
        cycle = connect(load.address)
        cycle(new_payment())
        _run_blocking(cycle, wait_for_start(), recording)
    recording.cpu_seconds += time.process_time()
    pipe.send(recording)
    os._exit(0)  # without waiting for the client's background threads


@contextlib.asynccontextmanager
async def start_clients(load: Load) -> AsyncIterator[Callable[[float], Awaitable[list[Recording]]]]:
    """Connect the clients of a load, and yield a function that runs the load once, from a given start."""
    pipes: list[Connection] = []

    async def run(start: float) -> list[Recording]:
        for pipe in pipes:
            pipe.send(start)
        seconds = load.seconds + RESPONSE_SECONDS_MAX
        return [await asyncio.to_thread(_receive, pipe, seconds) for pipe in pipes]

    with contextlib.ExitStack() as stack:
        for index in range(load.processes):
            ours, theirs = SPAWN.Pipe()
            pipes.append(stack.enter_context(ours))
            process = SPAWN.Process(target=_run_client, args=(theirs, load, index), daemon=True)
            with theirs:
                process.start()
            stack.callback(process.join, RESPONSE_SECONDS_MAX)
            stack.callback(process.kill)
        for pipe in pipes:
            await asyncio.to_thread(_receive, pipe)
        yield run
