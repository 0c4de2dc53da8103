"""Run the `holdfast` command as a process of its own. It is as it is, but more patient: a busy machine may need more than the five
seconds after which it gives up."""

from __future__ import annotations

import asyncio
import os
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping

PATIENT = """
from holdfast.__main__ import main
from holdfast.cli import connection
assert connection.REQUEST_TIMEOUT_SECONDS == 5.0
connection.REQUEST_TIMEOUT_SECONDS = 60.0
main()
"""


async def holdfast_command(
    *arguments: object, environ: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """The exit code, and everything that it printed. `environ`: variables beside those of this process."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", PATIENT, *map(str, arguments)),
        env=os.environ | dict(environ or {}),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return await process.wait(), output.decode()
