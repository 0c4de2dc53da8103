"""Tests of `holdfast snapshot inspect FILE`."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, Origin
from holdfast_coordinator.raft.snapshot.snapshots import file_name, write_snapshot
from holdfast_coordinator.raft.storage.disk import OsDirectory


@pytest.fixture
def snapshot(tmp_path: Path) -> Path:
    machine = Machine(Limits())
    acquire = Acquire(("payments/1234",), "s" * 32, 10_000, owner="worker")
    machine.apply(Entry(1, 5, ((Origin("n1", 1, 1), acquire),)))
    write_snapshot(
        OsDirectory(tmp_path),
        file_name(42),
        cluster="holdfast-local",
        index=42,
        term=7,
        payload=machine.snapshot(),
    )
    return tmp_path / file_name(42)


def test_inspect_prints_snapshot_summary_without_keys(snapshot: Path) -> None:
    result = CliRunner().invoke(command, ["snapshot", "inspect", str(snapshot)])
    assert result.exit_code == 0
    assert "is intact" in result.output
    assert "payments" not in result.output
    assert "worker" not in result.output
    result = CliRunner().invoke(command, ["snapshot", "inspect", "--json", str(snapshot)])
    found = json.loads(result.output)
    assert (found["cluster"], found["last_index"], found["last_term"]) == ("holdfast-local", 42, 7)
    assert (found["holds"], found["last_token"]) == (1, 1)


def test_inspect_reports_corrupt_or_non_snapshot_file(snapshot: Path) -> None:
    data = bytearray(snapshot.read_bytes())
    data[-1] ^= 1
    snapshot.write_bytes(data)
    result = CliRunner().invoke(command, ["snapshot", "inspect", str(snapshot)])
    assert result.exit_code == 1
    assert str(snapshot) in result.stderr
    assert "SHA-256" in result.stderr
    snapshot.write_bytes(b"notes" * 200)
    result = CliRunner().invoke(command, ["snapshot", "inspect", str(snapshot)])
    assert (result.exit_code, "wrong magic number" in result.stderr) == (1, True)
