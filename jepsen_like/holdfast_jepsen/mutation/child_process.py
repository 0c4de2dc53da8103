"""Runs functions in forked child processes that import Holdfast afresh, with mutated modules.

The parent preloads the dependencies (pytest, Hypothesis, pysyncobj), so a child starts within a second. The child has memory and
CPU limits, which contain whatever a mutant does. The parent kills only children that it started.
"""

from __future__ import annotations

import ast
import contextlib
import ctypes
import importlib.machinery
import importlib.util
import math
import multiprocessing.connection
import os
import resource
import signal
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from holdfast_jepsen.mutation import targets

if TYPE_CHECKING:
    import types
    from collections.abc import Callable, Iterator, Mapping, Sequence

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
IDLE_SECONDS_MAX: Final = 30.0
"""The time after which a sleeping child that uses no CPU time counts as hung.

A child that is only slow on a busy machine is runnable, not sleeping.
"""


class MutatedModuleLoader(importlib.machinery.SourceFileLoader):
    """An import hook that loads `program` instead of the repository's file at `path`, with `known` as predefined globals."""

    def __init__(
        self, path: str, program: str | ast.Module, known: dict[str, Any] | None = None
    ) -> None:
        super().__init__(targets.module_of(path), str(targets.ROOT / path))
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


class Task(NamedTuple):
    """The work of one child process.

    Attributes:
        work: Called with a function that sends a message to the parent, and with `arguments`. Returns a failure, or "".
        changed: The modules to replace in a fresh import. With None, the child keeps the modules of its parent.
        may_idle: Whether the child waits for children of its own, so that sleeping is no sign of a hang.
    """

    work: Callable[..., str]
    arguments: tuple[Any, ...] = ()
    changed: Sequence[MutatedModuleLoader] | None = ()
    may_idle: bool = False


def run_tasks(tasks: Mapping[Any, Task], at_once: int) -> Iterator[tuple[Any, list[Any], str]]:
    """Run each task in a child process, and yield its key, its messages and its failure when it ends.

    The failure is what the work has returned, or else says how the child has raised, died or hung.
    """
    for name in PRELOADED_MODULES:
        importlib.import_module(name)
    waiting = list(tasks)
    running: dict[Any, _Child] = {}
    try:
        while waiting or running:
            while waiting and len(running) < max(at_once, 1):
                key = waiting.pop(0)
                running[key] = _Child(tasks[key])
            multiprocessing.connection.wait([each.pipe for each in running.values()], POLL_SECONDS)
            for key, child in list(running.items()):
                if (failure := child.poll()) is not None:
                    running.pop(key).stop()
                    yield key, child.messages, failure
    finally:
        for child in running.values():
            child.stop()


def run_task(task: Task) -> tuple[list[Any], str]:
    """Run one task in a child process, and return its messages and its failure."""
    [(_, messages, failure)] = run_tasks({0: task}, 1)
    return messages, failure


def describe_death(exit_code: int) -> str:
    """Describe how a child ended without a result. A negative `exit_code` is the number of a signal."""
    if exit_code == -signal.SIGXCPU:
        return "its process exceeded its CPU time limit"
    if exit_code < 0:
        return f"its process died of signal {-exit_code} ({signal.strsignal(-exit_code)})"
    return f"its process exited with status {exit_code}"


class _Child:
    """The parent's view of a running task."""

    def __init__(self, task: Task) -> None:
        self.messages: list[Any] = []
        self.pipe, theirs = multiprocessing.Pipe(duplex=False)
        self._may_idle = task.may_idle
        self._used_ticks, self._active_at = -1, time.perf_counter()
        context = multiprocessing.get_context("fork")
        self._process: Any = context.Process(target=_work_in_child, args=(task, theirs))
        self._process.start()
        theirs.close()

    def poll(self) -> str | None:
        """Receive the messages that have arrived. Return the task's failure once it has ended, and None before."""
        is_alive = self._process.is_alive()
        with contextlib.suppress(EOFError, OSError):  # it is dying, which a later poll will see
            while self.pipe.poll():
                is_last, message = self.pipe.recv()
                if is_last:
                    return str(message)
                self.messages.append(message)
        if not is_alive:
            return describe_death(self._process.exitcode)
        return "it waits without end" if not self._may_idle and self._is_hung() else None

    def stop(self) -> None:
        """Kill the child and its process group."""
        self._process.kill()
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.join()
        self.pipe.close()

    def _is_hung(self) -> bool:
        """Return whether all threads have been idle for `IDLE_SECONDS_MAX`. Always False without /proc."""
        states, ticks = set(), 0
        for thread in Path(f"/proc/{self._process.pid}/task").glob("*/stat"):
            with contextlib.suppress(OSError):
                fields = thread.read_text(encoding="utf-8").rpartition(")")[2].split()
                states.add(fields[0])
                ticks += int(fields[11]) + int(fields[12])
        if states != {"S"} or ticks != self._used_ticks:
            self._used_ticks, self._active_at = ticks, time.perf_counter()
        return time.perf_counter() - self._active_at > IDLE_SECONDS_MAX


def _work_in_child(task: Task, pipe: Any) -> None:
    def say(message: Any) -> None:
        pipe.send((False, message))
        limit_cpu(STEP_CPU_SECONDS_MAX)

    os.setsid()
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)  # end with the parent
    with open(os.devnull, "w") as nowhere:  # noqa: PTH123 - a device
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    limit_cpu(STEP_CPU_SECONDS_MAX)
    try:
        if task.changed is not None:
            _import_afresh(task.changed)
        pipe.send((True, task.work(say, *task.arguments)))
    except BaseException as error:  # noqa: BLE001 - a mutant may break anything, the import first
        pipe.send((True, f"it breaks: {error!r}"[:300]))
    finally:
        os._exit(0)


def _import_afresh(changed: Sequence[MutatedModuleLoader]) -> None:
    """Limit the memory of the calling process, forget its copy of Holdfast, and import the changed modules."""
    bytes_max = _read_address_space_bytes() + MEMORY_BYTES_MAX
    resource.setrlimit(resource.RLIMIT_AS, (bytes_max, bytes_max))
    for name in [each for each in sys.modules if each.partition(".")[0] in REIMPORTED_PACKAGES]:
        del sys.modules[name]
    sys.meta_path[:0] = changed
    for each in changed:
        # Import now: Holdfast has a pytest plugin, and pytest would load a plugin's package from the unmutated files.
        importlib.import_module(each.name)


def _read_address_space_bytes() -> int:
    """Return the size of the calling process's address space, or 0 without /proc."""
    sizes = Path("/proc/self/statm")
    pages = int(sizes.read_text(encoding="ascii").split()[0]) if sizes.exists() else 0
    return pages * resource.getpagesize()


def limit_cpu(seconds: float) -> None:
    """Allow the calling process another `seconds` of CPU time, after which the operating system kills it."""
    limit = math.ceil(time.process_time() + seconds)
    resource.setrlimit(resource.RLIMIT_CPU, (limit, resource.RLIM_INFINITY))
