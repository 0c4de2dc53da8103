"""Runs the `holdfast` command in the test's own process."""

from __future__ import annotations

import json
from typing import Any

from click.testing import CliRunner, Result

from holdfast.cli.app import command


def run(*arguments: object) -> Result:
    return CliRunner().invoke(command, [str(each) for each in arguments])


def run_for_json(*arguments: object) -> dict[str, Any]:
    """Run the command with `--json`, require success, and return its output."""
    result = run(*arguments, "--json")
    assert result.exit_code == 0, result.stderr
    output: dict[str, Any] = json.loads(result.stdout)
    return output
