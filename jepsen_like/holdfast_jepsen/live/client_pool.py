"""The client processes of a live run, which the nemesis can pause, kill and replace."""

from __future__ import annotations

import asyncio
import contextlib
import re
import sys
from dataclasses import replace
from signal import SIGCONT, SIGKILL, SIGTERM
from typing import TYPE_CHECKING

from holdfast.runtime.exits import SIGTERM_EXIT_STATUS
from holdfast_jepsen.live import older_clients
from holdfast_jepsen.live.clock import draw_rate
from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.net.network import Unavailable
from holdfast_jepsen.live.processes import poll
from holdfast_jepsen.live.worker import END_CALLERS_FILE, IDLE_SUFFIX, ClientSpecification
from holdfast_jepsen.rng import Rng

if TYPE_CHECKING:
    from asyncio.subprocess import Process
    from pathlib import Path

EXIT_TIMEOUT_SECONDS = 10.0
"""The time for a client to finish its history after SIGTERM. It is then killed, and its last records are missing."""
FIRST_RESPONSE_TIMEOUT_SECONDS = 60.0
"""The time for all clients to get a first response. It allows for many interpreters starting at once on a small machine."""
CALLERS_TIMEOUT_SECONDS = 60.0
"""The time for all clients to finish their calls. Some holders outstay two leases on purpose."""
RESPONSE_PATTERN = re.compile(rb'"result": "(ok|held|done)"')


class ClientPool:
    """A fixed number of slots that each run one client process.

    Each process follows `template`, with a new client name and, if `skewed` is set, a new clock rate. With `beside`, a checkout
    of an older release, further slots run the clients of that release.
    """

    def __init__(
        self,
        directory: Path,
        template: ClientSpecification,
        *,
        count: int,
        skewed: bool = False,
        beside: Path | None = None,
    ) -> None:
        self._template = template
        self._urls_of_every_third = template.urls
        self._injected_exits = (SIGTERM_EXIT_STATUS, -SIGKILL) if template.backend else ()
        """Exit statuses of payment workers that sent themselves a signal."""
        self._replacing = asyncio.Lock()
        self.directory = directory
        self._log = directory / "clients.log"
        self._rates = Rng(template.seed, "client rates") if skewed else None
        self._slots: list[Process] = []
        self.count = count if beside is None else count + older_clients.COUNT
        self._first_older_slot = count
        self._older_environment = (
            None if beside is None else older_clients.build_environment(beside)
        )
        self._beside = beside
        self._files: list[Path] = []
        self._file_by_slot: dict[int, Path] = {}
        self.harness_errors: list[str] = []
        """Messages about clients that exited unexpectedly or did not stop. They indicate bugs in the harness."""

    def mix_in_address(self, url: str) -> None:
        """Give the current clients of every third slot `url`, which is another address of the same store."""
        self._urls_of_every_third = [url]

    async def start(self) -> None:
        """Start all client processes, and wait until each has had a response. Raise `Unavailable` on timeout."""
        for slot in range(self.count):
            self._slots.append(await self._spawn(slot))
        if not await poll(self._has_all_responses, FIRST_RESPONSE_TIMEOUT_SECONDS):
            raise Unavailable(
                f"not every client was answered within {FIRST_RESPONSE_TIMEOUT_SECONDS:g} s: see {self._log}"
            )

    def _has_all_responses(self) -> bool:
        return all(RESPONSE_PATTERN.search(path.read_bytes()) for path in self._files)

    def signal(self, slot: int, number: int) -> int:
        """Send a signal to the client in `slot`, if its process still exists, and return its process id."""
        with contextlib.suppress(ProcessLookupError):
            self._slots[slot].send_signal(number)
        return self._slots[slot].pid

    async def replace(self, slot: int) -> bool:
        """Kill the client in `slot` with SIGKILL and start a new one. Return False if the old one had already exited."""
        async with self._replacing:
            process = self._slots[slot]
            was_running = process.returncode is None
            if was_running:
                process.send_signal(SIGKILL)
                await process.wait()
            else:
                self._record_exit(process.returncode)
            self._slots[slot] = await self._spawn(slot)
        return was_running

    async def restart_exited(self) -> None:
        """Start a new client process in place of each one that ended by sending itself SIGTERM or SIGKILL as an injected fault."""
        async with self._replacing:
            for place, process in enumerate(self._slots):
                if process.returncode in self._injected_exits:
                    self._slots[place] = await self._spawn(place)

    async def end_callers(self) -> bool:
        """Stop the older clients, and let the others finish their calls and stay open. Return whether they did so in time."""
        (self.directory / END_CALLERS_FILE).touch()
        await self._stop_slots(first=self._first_older_slot)
        return await poll(self._are_all_idle, CALLERS_TIMEOUT_SECONDS)

    def _are_all_idle(self) -> bool:
        running = (slot for slot, each in enumerate(self._slots) if each.returncode is None)
        return all(self._file_by_slot[slot].with_suffix(IDLE_SUFFIX).exists() for slot in running)

    async def stop(self) -> None:
        """Stop all client processes."""
        await self._stop_slots(first=0)

    async def _stop_slots(self, *, first: int) -> None:
        for process in self._slots[first:]:
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(SIGCONT)
                process.send_signal(SIGTERM)
        for process in self._slots[first:]:
            try:
                status = await asyncio.wait_for(process.wait(), EXIT_TIMEOUT_SECONDS)
            except TimeoutError:
                self.harness_errors.append(
                    f"a client did not end within {EXIT_TIMEOUT_SECONDS:g} s"
                )
                process.kill()
                await process.wait()
            else:
                if status not in (0, -SIGTERM):  # -SIGTERM: its handler was not installed yet
                    self._record_exit(status)
        del self._slots[first:]

    def _record_exit(self, status: int | None) -> None:
        if status not in self._injected_exits:
            self.harness_errors.append(f"a client ended with {status}: see {self._log.name}")

    async def _spawn(self, slot: int) -> Process:
        prefix = "c"
        template = self._template
        environment = None
        if self._beside is not None and slot >= self._first_older_slot:
            prefix = older_clients.NAME_PREFIX
            template = replace(template, mutant="")
            environment = self._older_environment
        elif slot % 3 == 0:
            template = replace(template, urls=self._urls_of_every_third)
        name = f"{prefix}{len(self._files) + 1}"
        path = self.directory / f"{name}.jsonl"
        path.touch()
        self._files.append(path)
        self._file_by_slot[slot] = path
        rate = 1.0 if self._rates is None else draw_rate(self._rates)
        specification = replace(template, name=name, history=str(path), rate=rate)
        with self._log.open("ab") as log:
            return await asyncio.create_subprocess_exec(
                *die_with_parent_prefix(), sys.executable, "-m", "holdfast_jepsen.live.worker", specification.to_json(),
                stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True, env=environment,
            )  # fmt: skip
