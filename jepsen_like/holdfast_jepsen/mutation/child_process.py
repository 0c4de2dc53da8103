"""Work in a process of its own, in which Holdfast is imported anew, one file of it changed.

Rule: the parent has everything else loaded (pytest, hypothesis, the library under the engine), so a child begins within a second.
It has limits of memory and of processor time; whatever a mutant does ends with it. The parent ends only children that it began.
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

OURS: Final = ("holdfast", "holdfast_coordinator", "holdfast_ledger", "holdfast_jepsen", "tests")
"""Imported anew in the child. Tests that the parent has run still know the unchanged Holdfast."""
OUTSIDE: Final = (
    "pytest",
    "hypothesis",
    "msgspec",
    "msgpack",
    "pysyncobj.syncobj",
    "structlog",
    "coverage",
    "asyncio",
)
"""What is loaded once, in the parent."""
PR_SET_PDEATHSIG: Final = 1
MEMORY_BYTES_MAX: Final = 4 * 2**30
STEP_SECONDS: Final = 60
"""Of processor time, from one message of the child to the next."""
LOOK_SECONDS: Final = 5.0
ENDLESS: Final = "it waits without end"
ASLEEP_LOOKS: Final = 6
"""A child that was asleep at so many looks, and has used no processor time in between, waits for what never comes. One on a busy
machine is only slow, and not asleep."""


class Changed(importlib.machinery.SourceFileLoader):
    """Imports one module from another program than that of its file. `known`: names that it has from the start."""

    def __init__(
        self, module: str, path: str, program: str | ast.Module, known: dict[str, Any] | None = None
    ) -> None:
        super().__init__(module, path)
        self._program = program
        self._known = known or {}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: types.ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        """See `MetaPathFinder`."""
        del path, target
        if fullname != self.name:
            return None
        return importlib.util.spec_from_file_location(fullname, self.path, loader=self)

    def get_code(self, fullname: str) -> types.CodeType:
        """See `SourceLoader`; nothing is cached."""
        del fullname
        return compile(self._program, self.path, "exec", dont_inherit=True)

    def exec_module(self, module: types.ModuleType) -> None:
        """See `SourceLoader`."""
        vars(module).update(self._known)
        super().exec_module(module)


def load_outside() -> None:
    """Before the first child."""
    for name in OUTSIDE:
        importlib.import_module(name)


def messages_of(
    work: Callable[..., None],
    *arguments: Any,
    changed: Sequence[Changed] = (),
    is_limited: bool = True,
) -> Iterator[Any]:
    """What `work` says in a child: it is called with a function for that, and the arguments. Ends early, with a `str` that says
    why, if the child dies or is ended for taking too long; for that only if `is_limited`."""
    context = multiprocessing.get_context("fork")
    ours, theirs = context.Pipe(duplex=False)
    child = context.Process(target=_child, args=(theirs, changed, work, arguments, is_limited))
    child.start()
    theirs.close()
    try:
        while True:
            sleep = Sleep(child.pid or 0)
            while not ours.poll(LOOK_SECONDS if is_limited else None):
                if sleep.is_endless():
                    yield ENDLESS
                    return
            try:
                message = ours.recv()
            except EOFError:
                child.join()
                yield f"its process died ({child.exitcode})"
                return
            if message is None:
                return
            yield message
    finally:
        child.kill()
        child.join()
        ours.close()


class Sleep:
    """Of a process, from look to look."""

    def __init__(self, pid: int) -> None:
        self._tasks = Path(f"/proc/{pid}/task")
        self._looks = 0
        self._used = -1

    def is_endless(self) -> bool:
        """Look once more. Never where the system does not tell."""
        states, used = set(), 0
        for task in self._tasks.glob("*/stat"):
            with contextlib.suppress(OSError):
                fields = task.read_text(encoding="utf-8").rpartition(")")[2].split()
                states.add(fields[0])
                used += int(fields[11]) + int(fields[12])
        self._looks = self._looks + 1 if states == {"S"} and used == self._used else 0
        self._used = used
        return self._looks >= ASLEEP_LOOKS


def _child(
    pipe: Any,
    changed: Sequence[Changed],
    work: Callable[..., None],
    arguments: Any,
    is_limited: bool,
) -> None:
    os.setsid()
    end_with_parent()
    resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
    with open(os.devnull, "w") as nowhere:  # noqa: PTH123 - a device
        os.dup2(nowhere.fileno(), 1)
        os.dup2(nowhere.fileno(), 2)
    for name in [each for each in sys.modules if each.partition(".")[0] in OURS]:
        del sys.modules[name]
    sys.meta_path[:0] = changed
    allow_step = _allow_step if is_limited else lambda: None
    allow_step()

    def say(message: Any) -> None:
        pipe.send(message)
        allow_step()

    try:
        for each in changed:
            # Now: pytest imports whatever belongs to a plugin by itself, from the file, and Holdfast has one.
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
    """This process ends when the one ends that forked it, however that ends. Elsewhere than on Linux it has to end by itself."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL)


def _allow_step() -> None:
    """The kernel ends the process when this is used up."""
    seconds = int(time.process_time()) + STEP_SECONDS
    resource.setrlimit(resource.RLIMIT_CPU, (seconds, resource.RLIM_INFINITY))
