"""Runs the real `holdfast` commands of a move, and kills or freezes them at the points of a plan."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import signal
import sys
from typing import TYPE_CHECKING, Final

from holdfast_jepsen.live.cluster import die_with_parent_prefix
from holdfast_jepsen.live.moves.plan import POINTS
from holdfast_jepsen.live.moves.stores import OPERATOR
from holdfast_jepsen.live.processes import poll

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

    from holdfast_jepsen.live.moves.plan import Interruption, Point
    from holdfast_jepsen.live.moves.stores import WatchedStore

COMMAND_TIMEOUT_SECONDS: Final = 180.0
FREEZE_SECONDS_MAX: Final = 20.0
"""The longest freeze. A command that is frozen within a transaction may block the next one, and the two then race."""
POLL_SECONDS: Final = 0.02
LEFT_POLL_SECONDS: Final = 0.002
"""The interval of the reads that wait for the stage `left`, which lasts for only one request."""
REFUSED: Final = 1
OVERTAKEN_CODES: Final = (0, REFUSED, 69)
"""The exit codes of a command that another one may have overtaken or blocked."""


class CommandFailed(Exception):
    """A command has hung, or has ended in a way that it must not. The message begins with the kind of violation."""


class Command:
    """One running `holdfast` command."""

    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self._process = process
        self._log = log

    @property
    def has_ended(self) -> bool:
        """Return whether the process has exited."""
        return self._process.returncode is not None

    def send(self, number: signal.Signals) -> None:
        """Send a signal, unless the process has ended."""
        with contextlib.suppress(ProcessLookupError):
            self._process.send_signal(number)

    async def expect(self, *codes: int) -> int:
        """Wait for the exit code, and raise `CommandFailed` unless it is one of `codes`. A traceback is never expected."""
        try:
            code = await asyncio.wait_for(self._process.wait(), COMMAND_TIMEOUT_SECONDS)
        except TimeoutError:
            raise CommandFailed(f"hanging command: see {self._log.name}") from None
        output = self._log.read_text()
        if code not in codes or "Traceback" in output:
            raise CommandFailed(
                f"failed command: {self._log.name} ends with {code}: {output[-500:]}"
            )
        return code


class Operator:
    """Runs the commands on one source, and writes their output to `directory`."""

    def __init__(self, source: WatchedStore, directory: Path, copied_records: int) -> None:
        self._source = source
        self._directory = directory
        self._copied_records = copied_records
        self._numbers = itertools.count(1)

    async def interrupt_move(self, target: WatchedStore, interruption: Interruption) -> None:
        """Start the move, and interrupt it. It may have passed the point by then, or be finished."""
        async with self._start_move(target) as command:

            async def is_due() -> bool:
                return command.has_ended or await self._has_reached(target, interruption.point)

            interval = LEFT_POLL_SECONDS if interruption.point == "left" else POLL_SECONDS
            if not await poll(is_due, COMMAND_TIMEOUT_SECONDS, interval):
                raise CommandFailed(f"hanging command: it did not reach {interruption.point}")
            if interruption.freezes:
                await self._freeze(command, target, calls_off=interruption.calls_off)
                return
            command.send(signal.SIGKILL)
            await command.expect(0, -signal.SIGKILL)
        if interruption.calls_off:
            await self._call_off(0, REFUSED)

    async def finish_move(self, target: WatchedStore) -> None:
        """Run the move to its end."""
        async with self._start_move(target) as command:
            await command.expect(0)
        stages = await self._source.read_stage(), await target.read_stage()
        if stages != ("left", "arrived"):
            raise CommandFailed(f"unfinished move: the command succeeded at the stages {stages}")

    async def copy_without_seal(self, target: WatchedStore) -> None:
        """Export the records and import them, which stops no worker of the source."""
        file = str(self._directory / "records.jsonl")
        for arguments in (
            ("export", file, "--force", "--endpoints", self._source.url),
            ("import", file, "--endpoints", target.url, "--operator", OPERATOR),
        ):
            async with self._start("records", *arguments) as command:
                await command.expect(0)

    async def _freeze(self, command: Command, target: WatchedStore, *, calls_off: bool) -> None:
        command.send(signal.SIGSTOP)
        loop = asyncio.get_running_loop()
        thaw = loop.call_later(FREEZE_SECONDS_MAX, command.send, signal.SIGCONT)
        try:
            if calls_off:
                await self._call_off(*OVERTAKEN_CODES)
            else:
                async with self._start_move(target) as second:
                    await second.expect(*OVERTAKEN_CODES)
        finally:
            thaw.cancel()
        command.send(signal.SIGCONT)
        await command.expect(*OVERTAKEN_CODES)

    async def _call_off(self, *codes: int) -> None:
        async with self._start("unseal", self._source.url, "--operator", OPERATOR) as command:
            code = await command.expect(*codes)
        stage = await self._source.read_stage()
        if code == REFUSED and stage != "left":
            raise CommandFailed(f"failed command: `unseal` refused a source at the stage {stage}")

    async def _has_reached(self, target: WatchedStore, point: Point) -> bool:
        if point == "copying":
            return await target.has_old_record(self._copied_records)
        store = self._source if point in ("leaving", "left") else target
        return await store.read_stage() in (*POINTS[POINTS.index(point) :], "arrived")

    def _start_move(self, target: WatchedStore) -> contextlib.AbstractAsyncContextManager[Command]:
        return self._start("move", self._source.url, target.url, "--operator", OPERATOR)

    @contextlib.asynccontextmanager
    async def _start(self, *arguments: str) -> AsyncIterator[Command]:
        log = self._directory / f"command-{next(self._numbers)}.log"
        with log.open("wb") as output:
            process = await asyncio.create_subprocess_exec(
                *die_with_parent_prefix(), sys.executable, "-m", "holdfast", *arguments,
                stdin=asyncio.subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        command = Command(process, log)
        try:
            yield command
        finally:
            command.send(signal.SIGKILL)
            await process.wait()
