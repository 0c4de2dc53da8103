"""Tests of `holdfast journal verify` and `holdfast journal dump` on real journal files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from holdfast.cli.app import command
from holdfast.table.operations import Acquire, Entry, Origin
from holdfast_coordinator.raft.core.messages import (
    ENTRY_APPLICATION,
    ENTRY_NO_OP,
    encode_admit_entry,
)
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.entries import encode_entry

SESSION = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """Return the data directory of a stopped node whose journal has four entries."""
    path = tmp_path / "n1"
    directory = DataDirectory.open(path, cluster="c", node="n1")
    journal = Journal(directory)
    acquire = Acquire(("1234collectPayment",), SESSION, ttl_ms=5000, owner="worker-7")
    batch = encode_entry(Entry(2, 17, ((Origin("n2", 1, 9), acquire),)))
    journal.add(ENTRY_NO_OP, 1, 0)
    journal.add(ENTRY_NO_OP, 2, 2)
    journal.add(ENTRY_APPLICATION + batch, 3, 2)
    journal.add(encode_admit_entry("n3", "ab" * 16), 4, 2)
    journal.sync()
    journal._destroy()
    directory.close()
    return path


def run(*arguments: str) -> Result:
    return CliRunner().invoke(command, ["journal", *arguments])


def snapshot_of(path: Path) -> dict[str, bytes]:
    return {each.name: each.read_bytes() for each in path.iterdir()}


def test_verify_describes_intact_journal_without_modifying_it(data: Path) -> None:
    before = snapshot_of(data)
    result = run("verify", str(data), "--json")
    assert result.exit_code == 0
    found = json.loads(result.stdout)
    assert (found["ok"], found["node"], found["first_index"], found["last_index"]) == (
        True,
        "n1",
        1,
        4,
    )
    assert (found["entries"], found["torn_bytes"], found["unreadable_entries"]) == (4, 0, [])
    assert "is intact" in run("verify", str(data)).stdout
    assert snapshot_of(data) == before


def test_verify_reports_torn_tail_without_truncating(data: Path) -> None:
    directory = DataDirectory.open(data, cluster="c", node="n1")
    journal = Journal(directory)
    journal.add(ENTRY_APPLICATION + b"never synced whole", 5, 2)
    journal.sync()
    offset = journal.files._offset
    directory.close()
    segment = next(data.glob("journal-*"))
    torn = bytearray(segment.read_bytes())
    torn[offset - 3 : offset] = bytes(3)
    segment.write_bytes(torn)
    before = snapshot_of(data)
    found = json.loads(run("verify", str(data), "--json").stdout)
    assert found["torn_bytes"] > 0
    assert found["last_index"] == 4
    assert snapshot_of(data) == before


def test_verify_and_dump_report_corrupt_journal_like_startup(data: Path) -> None:
    segment = next(data.glob("journal-*"))
    damaged = bytearray(segment.read_bytes())
    damaged[100] ^= 1
    segment.write_bytes(damaged)
    for what in ("verify", "dump"):
        result = run(what, str(data))
        assert result.exit_code == 1
        assert segment.name in result.stderr
        assert "offset" in result.stderr


def test_dump_decodes_entries_and_hides_session_ids(data: Path) -> None:
    """The command that prints a node's Raft log must hide the ids of client sessions.

    Anyone who knows such an id can act as that client, for example to release its locks.
    """
    result = run("dump", str(data))
    assert result.exit_code == 0
    assert "1234collectPayment" in result.stdout
    assert "worker-7" in result.stdout
    assert SESSION not in result.stdout
    assert "n3 has data directory abab" in result.stdout


def test_dump_prints_inclusive_index_range_as_json_lines(data: Path) -> None:
    result = run("dump", str(data), "--from", "2", "--to", "3", "--json")
    entries = [json.loads(line) for line in result.stdout.splitlines()]
    assert [entry["index"] for entry in entries] == [2, 3]
    assert entries[1]["operations"][0]["keys"] == ["1234collectPayment"]


def test_verify_exits_1_on_directory_without_journal(tmp_path: Path) -> None:
    result = run("verify", str(tmp_path))
    assert result.exit_code == 1
    assert "not the data directory of a node" in result.stderr
