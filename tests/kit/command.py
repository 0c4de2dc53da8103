"""Runs the `holdfast` command, in the test's own process or in a child."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from typing import TYPE_CHECKING, Any

from click.testing import CliRunner, Result

from holdfast.cli.app import command
from kit.waiting import until

if TYPE_CHECKING:
    from collections.abc import Mapping

PATIENT = """
from holdfast.__main__ import main
from holdfast.cli import connection
assert connection.REQUEST_TIMEOUT_SECONDS == 5.0
connection.REQUEST_TIMEOUT_SECONDS = 60.0
main()
"""
"""The command with a longer request timeout, since a busy machine may need more than five seconds."""


def run(*arguments: object) -> Result:
    """Run the command in this process."""
    return CliRunner().invoke(command, [str(each) for each in arguments])


def run_for_json(*arguments: object) -> dict[str, Any]:
    """Run the command in this process with `--json`, require success, and return its output."""
    result = run(*arguments, "--json")
    assert result.exit_code == 0, result.stderr
    output: dict[str, Any] = json.loads(result.stdout)
    return output


async def holdfast_command(
    *arguments: object, environ: Mapping[str, str] | None = None
) -> tuple[int, str]:
    """Run the command in a child with the additional variables `environ`, and return its exit code and all its output."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-c", PATIENT, *map(str, arguments)),
        env=os.environ | dict(environ or {}),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return await process.wait(), output.decode()


async def wait_for_healthy_members() -> None:
    """Wait until `holdfast doctor` finds that all nodes at `HOLDFAST_ENDPOINTS` answer, agree and are up to date."""
    wanted = {"answers", "leader", "majority", "lag", "settings"}

    async def list_missing() -> set[str]:
        _, output = await holdfast_command("doctor", "--json", "--seconds", 0.1)
        findings = json.loads(output).get("findings", [])
        return wanted - {each["check"] for each in findings if each["severity"] == "ok"}

    await until(list_missing, lambda missing: not missing)
