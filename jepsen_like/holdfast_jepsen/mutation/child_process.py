"""Runs a function in a forked child process that imports Holdfast afresh, with mutated modules.

The parent preloads the dependencies (pytest, Hypothesis, pysyncobj), so a child starts within a second. The child has memory and
CPU limits, which contain whatever a mutant does. The parent kills only children that it started.
"""

from __future__ import annotations

import ast
import contextlib
import ctypes
import importlib.abc
import importlib.machinery
import importlib.util
import multiprocessing
import os
import resource
import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    import types
    from collections.abc import Callable, Iterator, Sequence

REIMPORTED_PACKAGES: Final = (
    "holdfast",
    "holdfast_coordinator",
    "holdfast_ledger",
    "holdfast_jepsen",
    "tests",
)
"""The packages that the child imports afresh, because the parent's copies refer to the unmutated Holdfast."""
PRELOADED_MODULES: Final = (
    "pytest",
    "hypothesis",
    "msgspec",
    "msgpack",
    "pysyncobj.syncobj",
    "structlog",
    "coverage",
    "asyncio",
)
"""The dependencies that the parent imports once for all children."""
PR_SET_PDEATHSIG: Final = 1
MEMORY_BYTES_MAX: Final = 4 * 2**30
"""The address space that a child may add to the one that it inherits."""
STEP_CPU_SECONDS_MAX: Final = 300
"""The CPU time that a child may use between two messages: several times what the longest seed needs on a slow machine."""
POLL_SECONDS: Final = 5.0
HANG_MESSAGE: Final = "it waits without end"
IDLE_POLLS_MAX: Final = 6
"""The number of consecutive polls after which a sleeping child that uses no CPU time counts as hung.

A child that is only slow on a busy machine is runnable, not sleeping.
"""


class MutatedModuleLoader(importlib.machinery.SourceFileLoader):
    """An import hook that loads one module from `program` instead of its file, with `known` as predefined globals."""

    def __init__(
        self, module: str, path: str, program: str | ast.Module, known: dict[str, Any] | None = None
    ) -> None:
        super().__init__(module, path)
        self._program = program
        self._known = known or {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """Return the import spec of the replaced module, or None for any other module."""
        del path, target
        if fullname != self.name:
            return None
        return importlib.util.spec_from_file_location(fullname, self.path, loader=self)

    def get_code(self, fullname: str) -> types.CodeType:
        """Compile the replacement program, bypassing the bytecode cache."""
        del fullname
        return compile(self._program, self.path, "exec", dont_inherit=True)

    def exec_module(self, module: types.ModuleType) -> None:
        """Add the predefined globals to the module, and execute it."""
        vars(module).update(self._known)
        super().exec_module(module)


def preload_dependencies() -> None:
    """Import the dependencies in the parent process. Call this before starting the first child."""
    for name in PRELOADED_MODULES:
        importlib.import_module(name)


def run_in_child(
    work: Callable[..., None],
    *arguments: Any,
    changed: Sequence[MutatedModuleLoader] = (),
    is_limited: bool = True,
) -> Iterator[Any]:
    """Run `work(send, *arguments)` in a child process with the `changed` modules, and yield each message that it sends.

    If the child raises or dies, the last item is a `str` with the reason. With `is_limited`, a child that hangs or exceeds its CPU
    limit is killed and reported in the same way.
    """
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe(duplex=False)
    child = context.Process(target=_child, args=(theirs, changed, work, arguments, is_limited))
    child.start()
    theirs.close()
    try:
        while True:
            sleep = HangDetector(child.pid or 0)
            while not ours.poll(POLL_SECONDS if is_limited else None):
                if sleep.is_hung():
                    yield HANG_MESSAGE
                    return
            try:
                message = ours.recv()
            except EOFError:
                child.join()
                yield describe_death(child.exitcode or 0)
                return
            if message is None:
                return
            yield message
    finally:
        child.kill()
        child.join()
        ours.close()


def describe_death(exit_code: int) -> str:
    """Describe how a child ended without a result. A negative `exit_code` is the number of a signal."""
    if exit_code == -signal.SIGXCPU:
        return "its process exceeded its CPU time limit"
    if exit_code < 0:
        return f"its process died of signal {-exit_code} ({signal.strsignal(-exit_code)})"
    return f"its process exited with status {exit_code}"


class HangDetector:
    """Detects a hung process by polling the states and CPU times of its threads in /proc."""

    def __init__(self, pid: int) -> None:
        self._tasks = Path(f"/proc/{pid}/task")
        self._idle_polls = 0
        self._used = -1

    def is_hung(self) -> bool:
        """Poll the process, and return whether it has been idle for `IDLE_POLLS_MAX` polls. Always False without /proc."""
        states, used = set(), 0
        for task in self._tasks.glob("*/stat"):
            with contextlib.suppress(OSError):
                fields = task.read_text(encoding="utf-8").rpartition(")")[2].split()
                states.add(fields[0])
                used += int(fields[11]) + int(fields[12])
        self._idle_polls = self._idle_polls + 1 if states == {"S"} and used == self._used else 0
        self._used = used
        return self._idle_polls >= IDLE_POLLS_MAX


def _child(
    pipe: Any,
    changed: Sequence[MutatedModuleLoader],
    work: Callable[..., None],
    arguments: Any,
    is_limited: bool,
) -> None:
    os.setsid()
    end_with_parent()
    bytes_max = _read_address_space_bytes() + MEMORY_BYTES_MAX
    resource.setrlimit(resource.RLIMIT_AS, (bytes_max, bytes_max))
    with open(os.devnull, "w") as nowhere:  # noqa: PTH123 - a device
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    for name in [each for each in sys.modules if each.partition(".")[0] in REIMPORTED_PACKAGES]:
        del sys.modules[name]
    sys.meta_path[:0] = changed
    allow_step = _extend_cpu_limit if is_limited else lambda: None
    allow_step()

    def say(message: Any) -> None:
        pipe.send(message)
        allow_step()

    try:
        for each in changed:
            # Import now: Holdfast has a pytest plugin, and pytest would load a plugin's package from the unmutated files.
            importlib.import_module(each.name)
        work(say, *arguments)
        pipe.send(None)
    except BaseException as error:  # noqa: BLE001 - a mutant may break anything, the import first
        with contextlib.suppress(OSError):
            pipe.send(f"it breaks: {error!r}"[:300])
            pipe.send(None)
    finally:
        pipe.close()
        os._exit(0)


def end_with_parent() -> None:
    """Make Linux kill the calling process when its parent exits. This has no effect on other systems."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _read_address_space_bytes() -> int:
    """Return the size of the calling process's address space, or 0 without /proc."""
    sizes = Path("/proc/self/statm")
    pages = int(sizes.read_text(encoding="ascii").split()[0]) if sizes.exists() else 0
    return pages * resource.getpagesize()


def _extend_cpu_limit() -> None:
    """Allow the calling process another `STEP_CPU_SECONDS_MAX` of CPU time, after which the operating system kills it."""
    seconds = int(time.process_time()) + STEP_CPU_SECONDS_MAX
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))
