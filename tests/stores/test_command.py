"""Tests of the CLI commands on stores other than a cluster."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command


@pytest.mark.slow
def test_cli_commands_lock_ls_and_show_work_on_a_sqlite_store(tmp_path: Path) -> None:
    address = f"sqlite:///{tmp_path / 'locks.db'}"
    seen = tmp_path / "seen"
    look = f"{sys.executable} -m holdfast ls --json --endpoints {address} > {seen}"
    held = CliRunner().invoke(
        command,
        ["lock", "-n", "--endpoints", address, "nightly", "--", "sh", "-c", look],
    )
    assert held.exit_code == 0, held.output
    assert '"key": "nightly"' in seen.read_text()
    shown = CliRunner().invoke(command, ["show", "nightly", "--endpoints", address])
    assert "nobody holds it" in shown.output


def test_lock_command_rejects_memory_store() -> None:
    """`holdfast lock` must refuse the `memory://` store, whose locks would keep no other process out."""
    refused = CliRunner().invoke(
        command, ["lock", "-n", "--endpoints", "memory://", "nightly", "--", "true"]
    )
    assert refused.exit_code == 2
    assert "invisible to other processes" in refused.output
