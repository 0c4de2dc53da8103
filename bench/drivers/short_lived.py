"""Processes that start, take one lock and exit, one after the other. A cycle is the whole life of such a process."""

from __future__ import annotations

import asyncio
import os
import resource
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Final

from rounds import Load, Window

KEY: Final = "nightly-report"
PROCESS_SECONDS_MAX: Final = 60


def build_script(address: str) -> Load:
    source = (
        f"import holdfast\nwith holdfast.connect_sync({address!r}) as hf, hf.lock({KEY!r}): pass"
    )
    return _build_load(sys.executable, "-c", source)


def build_command(address: str) -> Load:
    program = str(Path(sys.executable).with_name("holdfast"))
    return _build_load(program, "lock", "--endpoints", address, KEY, "--", "true")


def build_redis_py_script(url: str) -> Load:
    source = f"import redis\nwith redis.Redis.from_url({url!r}).lock({KEY!r}, timeout=10): pass"
    return _build_load(sys.executable, "-c", source)


def _build_load(*command: str) -> Load:
    return partial(asyncio.to_thread, _run_window, command)


def _run_window(command: tuple[str, ...], seconds: float) -> Window:
    """Run the command at least once, and again until `seconds` have passed. Its first run caches the bytecode."""
    environment = os.environ | {"PYTHONDONTWRITEBYTECODE": ""}
    began, cpu_before, cycles = time.perf_counter(), _read_children_cpu(), 0
    while not cycles or time.perf_counter() < began + seconds:
        # With a pipe, `run` notices the exit at once. Without one, its timeout makes it poll, up to 50 ms apart.
        subprocess.run(  # noqa: S603 - a fixed command
            command,
            env=environment,
            stdout=subprocess.PIPE,
            check=True,
            timeout=PROCESS_SECONDS_MAX,
        )
        cycles += 1
    return Window(cycles, time.perf_counter() - began, _read_children_cpu() - cpu_before)


def _read_children_cpu() -> float:
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime
