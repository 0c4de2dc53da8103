"""The client processes of a live run, which the nemesis can pause, kill and replace."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
from signal import SIGCONT, SIGKILL, SIGSTOP, SIGTERM
from typing import TYPE_CHECKING

from holdfast.exits import SIGTERM_EXIT_STATUS
from holdfast_jepsen.history import History
from holdfast_jepsen.live.client import read_histories
from holdfast_jepsen.live.clock import draw_rate
from holdfast_jepsen.live.cluster import ends_with_us
from holdfast_jepsen.live.network import Unavailable
from holdfast_jepsen.live.worker import Specification
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from asyncio.subprocess import Process
    from pathlib import Path

END_SECONDS = 10.0
"""The time for a client to finish its history after SIGTERM. It is then killed, and its last records are missing."""
WORK_SECONDS = 60.0
"""The time for all clients to get a first response. It allows for many interpreters starting at once on a small machine."""
LOOK_SECONDS = 0.1
ANSWERED = re.compile(rb'"result": "(ok|held|done)"')


class Clients:
    """A fixed number of slots that each run one client process.

    A replacement process has a new client name and, if `skewed` is set, a new clock rate.
    """

    def __init__(
        self,
        directory: Path,
        *,
        count: int,
        workload: str,
        seed: int,
        urls: list[str],
        began: int,
        skewed: bool = False,
        backend: str = "",
    ) -> None:
        self._backend = backend
        self._injected_exits = (SIGTERM_EXIT_STATUS, -SIGKILL) if backend else ()
        """Exit statuses of payment workers that sent themselves a signal."""
        self._replacing = asyncio.Lock()
        self.directory = directory
        self._workload = workload
        self._seed = seed
        self._urls = urls
        self._began = began
        self._rates = Rng(seed, "client rates") if skewed else None
        self._places: list[Process] = []
        self._count = count
        self._made = 0
        self._files: list[Path] = []
        self.broken: list[str] = []
        """Messages about clients that exited unexpectedly or did not stop. They indicate bugs in the harness."""

    async def start(self) -> None:
        """Start all client processes, and wait until each has had a response. Raise `Unavailable` on timeout."""
        for _ in range(self._count):
            self._places.append(await self._new())
        for _ in range(int(WORK_SECONDS / LOOK_SECONDS)):
            if all(ANSWERED.search(path.read_bytes()) for path in self._files):
                return
            await asyncio.sleep(LOOK_SECONDS)
        raise Unavailable(
            f"not every client was answered within {WORK_SECONDS:g} s: see {self._log}"
        )

    @property
    def count(self) -> int:
        """Return the number of client slots."""
        return len(self._places)

    def pause(self, place: int) -> int:
        """Send SIGSTOP to the client in `slot`, and return its process id."""
        with contextlib.suppress(ProcessLookupError):
            self._places[place].send_signal(SIGSTOP)
        return self._places[place].pid

    def resume(self, place: int) -> None:
        """Send SIGCONT to the client in `slot`, if its process still exists."""
        with contextlib.suppress(ProcessLookupError):
            self._places[place].send_signal(SIGCONT)

    async def replace(self, place: int) -> bool:
        """Kill the client in `slot` with SIGKILL and start a new one. Return False if the old one had already exited."""
        async with self._replacing:
            process = self._places[place]
            was_running = process.returncode is None
            if was_running:
                process.send_signal(SIGKILL)
                await process.wait()
            else:
                self._ended_by_itself(process.returncode)
            self._places[place] = await self._new()
        return was_running

    async def restart_exited(self) -> None:
        """Replace the workers that an injected signal has ended."""
        async with self._replacing:
            for place, process in enumerate(self._places):
                if process.returncode in self._injected_exits:
                    self._places[place] = await self._new()

    async def end(self) -> History:
        """Stop all client processes, and return their merged history."""
        for process in self._places:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(SIGCONT)
                process.send_signal(SIGTERM)
        for process in self._places:
            try:
                status = await asyncio.wait_for(process.wait(), END_SECONDS)
            except TimeoutError:
                self.broken.append(f"a client did not end within {END_SECONDS:g} s")
                process.kill()
                await process.wait()
            else:
                if status not in (0, -SIGTERM):  # -SIGTERM: its handler was not installed yet
                    self._ended_by_itself(status)
        self._places = []
        return read_histories(self._files)

    def _ended_by_itself(self, status: int | None) -> None:
        if status not in self._injected_exits:
            self.broken.append(f"a client ended with {status}: see {self._log.name}")

    @property
    def _log(self) -> Path:
        return self.directory / "clients.log"

    async def _new(self) -> Process:
        self._made += 1
        name = f"c{self._made}"
        path = self.directory / f"{name}.jsonl"
        path.touch()
        self._files.append(path)
        rate = 1.0 if self._rates is None else draw_rate(self._rates)
        specification = Specification(
            name,
            self._seed,
            self._workload,
            self._urls,
            self._began,
            str(path),
            rate,
            self._backend,
        )
        with self._log.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *ends_with_us(), sys.executable, "-m", "holdfast_jepsen.live.worker", specification.to_json(),
                stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
            )  # fmt: skip
