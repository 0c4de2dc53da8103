"""A process of clients, which responds to each line of JSON on its standard input with one line of JSON."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from typing import Any, Final

RESPONSE_SECONDS_MAX: Final = 30.0
"""Three leases. A process that stalls for so long has lost its locks anyway."""

Ask = Callable[[Any], Awaitable[Any]]
"""A function that sends one line to the process, and returns its response."""


class ClientProcessError(Exception):
    """A process of clients has ended, or does not respond."""


@contextlib.asynccontextmanager
async def start_client_process(
    command: Sequence[str], environment: Mapping[str, str]
) -> AsyncIterator[tuple[int, Ask]]:
    """Run a process for the duration of the block, and yield its id and the function that asks it."""
    pipe = asyncio.subprocess.PIPE
    process: Any = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, env={**os.environ, **environment}, process_group=0
    )

    async def ask(order: Any) -> Any:
        process.stdin.write(json.dumps(order).encode() + b"\n")
        try:
            line = await asyncio.wait_for(process.stdout.readline(), RESPONSE_SECONDS_MAX)
        except TimeoutError:
            raise ClientProcessError("a process of clients did not respond") from None
        if not line:
            raise ClientProcessError("a process of clients ended")
        return json.loads(line)

    try:
        yield process.pid, ask
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
