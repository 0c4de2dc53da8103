"""How the worker processes of `failovers` and `moves` report their calls: as lines of JSON on standard output.

A worker uses `ReportedCall`, and the run reads the lines with `Worker`. Both use only the public API, so that a worker also runs on
the client of an earlier release.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import math
import os
import signal
import sys
import threading
import time
from collections import Counter
from dataclasses import asdict, replace
from typing import TYPE_CHECKING, Any, Final

from holdfast_jepsen.checker.lost_grants import Call, Hold

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    import holdfast
    from holdfast_jepsen.checker.lost_grants import Kind

type Clock = Callable[[], float]
"""Returns the seconds since the run began."""

LOAD_PER_CORE_MAX: Final = 3.0
"""The load average above which a lost lock proves nothing, because clients may need longer than a lease to reconnect."""

_output_lock: Final = threading.Lock()
_call_numbers: Final = itertools.count()


def report(**message: object) -> None:
    """Send one message from a worker to its run."""
    with _output_lock:
        print(json.dumps(message), flush=True)


class ReportedCall:
    """One call of a worker, which reports when it begins, when it enters and leaves its block, and when it ends."""

    def __init__(self, worker: str, kind: Kind, keys: Sequence[str], clock: Clock) -> None:
        self._number = next(_call_numbers)
        self._clock = clock
        self._call = Call(worker, kind, keys, asked=clock())
        self._update()

    def enter(self, grant: holdfast.Grant) -> Hold:
        """Report that the call relies on `grant`, and return its hold. The functions of one payment continue the same hold."""
        fenced_keys = () if self._call.kind == "permit" else self._call.keys
        fences = {key: grant.fence_for(key) for key in fenced_keys}
        earlier = self._call.hold
        begun = earlier.begun if earlier and earlier.fences == fences else self._clock()
        hold = Hold(fences, begun)
        self._update(hold=hold)
        return replace(hold, trusted_until=begun)

    def look_at(self, grant: holdfast.Grant, hold: Hold) -> Hold:
        """Return `hold` with what its grant says now."""
        now = self._clock()  # first, because the process may be frozen between the two readings
        return replace(hold, is_lost=True) if grant.is_lost else replace(hold, trusted_until=now)

    def leave(self, grant: holdfast.Grant, hold: Hold) -> None:
        """Report that the call has left its block."""
        self._update(hold=replace(self.look_at(grant, hold), ended=self._clock()))

    def end(self, error: str = "") -> None:
        """Report that the call has returned, or has raised `error`."""
        self._update(answered=self._clock(), error=error)

    def _update(self, **changes: Any) -> None:
        self._call = replace(self._call, **changes)
        report(number=self._number, call=asdict(self._call))


class Worker:
    """A worker process, and the latest state of each of its calls. All times count from `origin`."""

    def __init__(self, process: asyncio.subprocess.Process, origin: float) -> None:
        self._process = process
        self._origin = origin
        self._killed_at: float | None = None
        self._calls: dict[int, Call] = {}
        self._reading = asyncio.create_task(self._read())
        self.fast_steps = Counter[str]()
        self.version = ""
        """The version of the worker's client, once the worker is ready."""

    @property
    def failure(self) -> int | None:
        """Return the exit code if the process has ended by itself. A negative one is the number of a signal."""
        return self._process.returncode if self._killed_at is None else None

    def list_calls(self) -> list[Call]:
        """Return the calls. A hold that the worker had when it was killed ends at that time."""
        calls = []
        for call in self._calls.values():
            hold, killed_at = call.hold, self._killed_at
            if hold is not None and killed_at is not None and hold.ended == math.inf:
                hold = replace(hold, ended=killed_at, trusted_until=killed_at)
            calls.append(replace(call, hold=hold))
        return calls

    def send(self, **order: object) -> None:
        """Send an order, unless the process has ended."""
        assert self._process.stdin is not None
        if self._killed_at is None and self.failure is None:
            self._process.stdin.write(f"{json.dumps(order)}\n".encode())

    async def freeze(self, seconds: float) -> None:
        """Stop the process for a while."""
        with contextlib.suppress(ProcessLookupError):  # the run reports a worker that has failed
            self._process.send_signal(signal.SIGSTOP)
            await asyncio.sleep(seconds)
            self._process.send_signal(signal.SIGCONT)

    async def kill(self) -> None:
        """Kill the process, and read its last reports."""
        if self._process.returncode is None:
            self._killed_at = time.monotonic() - self._origin
            self._process.kill()
        await self._process.wait()
        await self._reading

    async def _read(self) -> None:
        assert self._process.stdout is not None
        async for line in self._process.stdout:
            report = json.loads(line)
            if "version" in report:
                self.version = report["version"]
            elif "fast_step" in report:
                self.fast_steps[report["fast_step"]] += 1
            else:
                self._calls[report["number"]] = _parse_call(report["call"])


def _parse_call(fields: dict[str, Any]) -> Call:
    hold = fields.pop("hold")
    return Call(**fields, hold=None if hold is None else Hold(**hold))


async def start_worker(
    module: str, arguments: Sequence[str], log_file: Path, origin: float, checkout: Path | None
) -> Worker:
    """Run `module` as a worker, with the client of `checkout` or else the harness's own."""
    environment = dict(os.environ)
    if checkout is not None:
        environment["PYTHONPATH"] = str(checkout / "client")
    with log_file.open("wb") as log:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", module, *arguments, f"--origin={origin}",
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=log, env=environment,
        )  # fmt: skip
    return Worker(process, origin)


def read_load_per_core() -> float:
    """Return the machine's load average over a minute, for each core."""
    return os.getloadavg()[0] / (os.process_cpu_count() or 1)
