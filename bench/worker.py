"""The client processes of one contender, which run a window of lock cycles for each line on standard input.

    python bench/worker.py CLIENT ADDRESS PROCESSES CONCURRENCY

The first process imports the client library and forks the others, as gunicorn and Celery do. Each then connects by itself.
A line is a JSON object with `start` and `end` on the system-wide `perf_counter`, and `rate`: arrivals a second, or null.
The response is one line with the totals of all processes. All of them exit at the end of the input.
"""

from __future__ import annotations

import inspect
import json
import multiprocessing
import os
import pkgutil
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from drivers.clients import CLIENTS, AsyncCycle, Cycle

WARM_UP_CYCLES = 20
"""Blocking cycles before the first window, in which a client opens its connections and imports what it needs."""


def new_payment() -> str:
    return os.urandom(16).hex()


def run_closed_loop(cycle: Cycle, end: float) -> int:
    """Run cycles back to back until `end`, and return their number."""
    count = 0
    while time.perf_counter() < end:
        cycle(new_payment())
        count += 1
    return count


def run_arrivals(cycle: Cycle, first: float, interval: float, end: float) -> list[float]:
    """Run one cycle for each scheduled arrival, and return the seconds from each arrival to its grant.

    A late cycle delays the following ones, and that delay counts: no arrival is skipped or rescheduled.
    """
    latencies: list[float] = []
    while (due := first + len(latencies) * interval) < end:
        time.sleep(max(0.0, due - time.perf_counter()))
        latencies.append(cycle(new_payment()) - due)
    return latencies


def start_threads(cycle: Cycle, threads: int) -> Callable[[float], int]:
    if threads == 1:
        return lambda end: run_closed_loop(cycle, end)
    pool = ThreadPoolExecutor(threads)
    return lambda end: sum(pool.map(run_closed_loop, [cycle] * threads, [end] * threads))


def start_tasks(connecting: Any, tasks: int) -> Callable[[float], int]:
    import asyncio
    import threading

    import uvloop

    # The loop keeps running between windows, so that the client can renew its session.
    loop = uvloop.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()
    cycle: AsyncCycle = asyncio.run_coroutine_threadsafe(connecting, loop).result()

    async def run_task(end: float) -> int:
        count = 0
        while time.perf_counter() < end:
            await cycle(new_payment())
            count += 1
        return count

    async def run_all(end: float) -> int:
        return sum(await asyncio.gather(*(run_task(end) for _ in range(tasks))))

    return lambda end: asyncio.run_coroutine_threadsafe(run_all(end), loop).result()


class Worker:
    """The client of one process, which is number `index` of `processes`."""

    def __init__(
        self, client: str, address: Any, index: int, processes: int, concurrency: int
    ) -> None:
        self._index, self._processes = index, processes
        self._cycle = CLIENTS[client][1](address)
        start = start_tasks if inspect.iscoroutine(self._cycle) else start_threads
        self._run_until = start(self._cycle, concurrency)
        if start is start_threads:
            for _ in range(WARM_UP_CYCLES):
                self._cycle(new_payment())

    def run_window(self, start: float, end: float, rate: float | None) -> dict[str, Any]:
        time.sleep(max(0.0, start - time.perf_counter()))
        cpu_before, latencies = time.process_time(), []
        if rate is None:
            cycles = self._run_until(end)
        else:
            first = start + self._index / rate
            latencies = run_arrivals(self._cycle, first, self._processes / rate, end)
            cycles = len(latencies)
        cpu = time.process_time() - cpu_before
        return {"cycles": cycles, "cpu": cpu, "ended": time.perf_counter(), "latencies": latencies}


def serve_parent(pipe: Connection, parent_end: Connection, *arguments: Any) -> None:
    parent_end.close()
    worker = Worker(*arguments)
    try:
        while True:
            pipe.send(worker.run_window(**pipe.recv()))
    except EOFError, ConnectionError:  # the parent has exited
        os._exit(0)


def fork_workers(
    client: str, address: Any, processes: int, concurrency: int
) -> Iterator[Connection]:
    context = multiprocessing.get_context("fork")
    for index in range(1, processes):
        ours, theirs = context.Pipe()
        arguments = (theirs, ours, client, address, index, processes, concurrency)
        context.Process(target=serve_parent, args=arguments, daemon=True).start()
        theirs.close()
        yield ours


def main() -> None:
    client, address = sys.argv[1], json.loads(sys.argv[2])
    processes, concurrency = map(int, sys.argv[3:])
    pkgutil.resolve_name(CLIENTS[client][0])
    pipes = list(fork_workers(client, address, processes, concurrency))
    worker = Worker(client, address, 0, processes, concurrency)
    for line in sys.stdin:
        window = json.loads(line)
        for pipe in pipes:
            pipe.send(window)
        results = [worker.run_window(**window), *(pipe.recv() for pipe in pipes)]
        pages = int(Path("/proc/self/statm").read_text().split()[1])
        totals = {
            "cycles": sum(each["cycles"] for each in results),
            "seconds": max(each["ended"] for each in results) - window["start"],
            "client_cpu": sum(each["cpu"] for each in results),
            # Of this process, because a forked one does not count the library pages that it has not touched.
            "client_mib": pages * os.sysconf("SC_PAGE_SIZE") / 2**20,
            "latencies": [latency for each in results for latency in each["latencies"]],
        }
        print(json.dumps(totals), flush=True)
    os._exit(0)  # without waiting for the clients' background threads


if __name__ == "__main__":
    main()
