"""Tests of `holdfast backup --data-dir` and `holdfast restore DIR` on the data directory of a stopped node."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from holdfast.table.formats.levels import HIGHEST_LEVEL
from holdfast.table.limits.definitions import Limits, hash_limits
from holdfast.table.operations import Acquire, Complete, Entry, OpenSession, Origin
from holdfast_coordinator.cli.progress import INTERVAL_SECONDS, begin_step
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.node.initial_limits import encode_limits
from holdfast_coordinator.raft.core.messages import ENTRY_APPLICATION, ENTRY_NO_OP
from holdfast_coordinator.raft.membership.evidence import Evidence, EvidenceFile
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.journal import Journal
from holdfast_jepsen.doubles.entries import encode_entry
from kit.command import run, run_for_json

pytestmark = pytest.mark.slow

SESSION = "s" * 32
LIMITS = Limits(sessions_max=1)


def write_directory(path: Path, *, is_empty: bool = False) -> Path:
    """Write a data directory with no snapshot, whose last entry completes a payment and is not known to be committed."""
    operations = (
        OpenSession(SESSION, 10_000),
        OpenSession("refused by the limits".ljust(32, "s"), 10_000),
        Acquire(("pay/1",), SESSION),
        Complete(SESSION, 1, "captured", 3_600_000),
    )
    with closing(DataDirectory.open(path, cluster="test", node="n1")) as directory:
        journal = Journal(directory)
        journal.add(ENTRY_NO_OP, 1, 0)
        for number, operation in enumerate(() if is_empty else operations, 1):
            addressed = ((Origin("n1", 1, number), operation),)
            entry = Entry(1, 5, addressed, wall_ms=1_800_000_000_000, level=HIGHEST_LEVEL)
            journal.add(ENTRY_APPLICATION + encode_entry(entry), number + 1, 1)
        journal.setRaftCommitIndex(4)
        journal._destroy()
        evidence = EvidenceFile(directory.files)
        evidence.by_peer["n2"] = Evidence("id", committed=12)
        evidence.save(sync=False)
    (path / "initial-limits").write_bytes(encode_limits(LIMITS))
    (path / "limits").write_text(hash_limits(LIMITS).hex() + "\n")
    return path


@pytest.fixture
def source(tmp_path: Path) -> Path:
    return write_directory(tmp_path / "old" / "n1")


def fingerprint(directory: Path) -> dict[Path, tuple[int, int]]:
    """Return the mtime and ctime of everything in a directory; the ctime also reveals a new hard link."""
    stats = {path: path.stat() for path in (directory, *directory.rglob("*"))}
    return {path: (stat.st_mtime_ns, stat.st_ctime_ns) for path, stat in stats.items()}


def test_offline_backup_includes_uncommitted_entries_and_does_not_modify_the_data_directory(
    source: Path,
    tmp_path: Path,
) -> None:
    before, file = fingerprint(source), tmp_path / "file"
    found = run_for_json("backup", "--data-dir", source, file)
    assert (found["index"], found["done"], found["holds"], found["sessions"]) == (5, 1, 0, 1)
    summary = found["source"]
    assert (summary["unconfirmed_entries"], summary["known_missing_entries"]) == (1, 7)
    assert summary["last_entry_at"] == "2027-01-15T08:00:00+00:00"
    assert file.stat().st_mode & 0o777 == 0o600

    config, ports = tmp_path / "cluster.yml", find_free_ports(6)
    rows = (
        f"  - {{name: n{number}, http: '127.0.0.1:{ports.pop()}', raft: '127.0.0.1:{ports.pop()}'}}\n"
        for number in (1, 2, 3)
    )
    config.write_text(f"cluster: test\ndata_dir: ./data\nincarnation: 1\nnodes:\n{''.join(rows)}")
    options = "--holds", "drop", "--config", config
    from_file = run_for_json("restore", file, *options, "--node", "n1")
    result = run("restore", source, *options, "--node", "n2")
    assert from_file["sha256"] in result.stdout, "the two nodes form one cluster"
    for words in ("replaying 5 log entries", "can be granted again", "They are included"):
        assert words in result.stderr
    assert fingerprint(source) == before
    assert not list(tmp_path.rglob(".holdfast-*"))


def test_offline_backup_of_an_unusable_data_directory_fails_and_creates_no_files(
    source: Path, tmp_path: Path
) -> None:
    def refusal(directory: Path, file: Path = tmp_path / "file") -> str:
        result = run("backup", "--data-dir", directory, file)
        assert (result.exit_code, file.exists()) == (1, False)
        return result.stderr

    with closing(DataDirectory.open(source, cluster="test", node="n1")):
        assert "in use by a running node" in refusal(source)
        (source / "lock").unlink()
        assert "in use by a running node" in refusal(source)
    assert "must stay unchanged" in refusal(source, source / "file")
    assert "is not the data directory of a node" in refusal(source.parent)
    empty = write_directory(tmp_path / "old" / "n2", is_empty=True)
    assert "has never received a log entry" in refusal(empty)
    (source / "initial-limits").unlink()
    assert "with --config" in refusal(source)
    next(source.glob("journal-*")).write_bytes(b"")
    assert "the segment is truncated" in refusal(source)
    assert [each.name for each in tmp_path.iterdir()] == ["old"]


@pytest.mark.parametrize("name", ["boot", "vote"])
def test_damaged_file_without_records_does_not_block_an_offline_backup(source, tmp_path, name):
    (source / name).write_bytes(b"")
    assert run_for_json("backup", "--data-dir", source, tmp_path / "file")["done"] == 1


def test_offline_backup_of_a_damaged_directory_says_what_can_still_be_done(source, tmp_path):
    with closing(DataDirectory.open(source, cluster="test", node="n1")) as directory:
        journal = Journal(directory)
        journal.deleteEntriesTo(2)
        journal._destroy()
    snapshot = source / f"snapshot-{3:020}"
    snapshot.write_bytes(b"")
    said = run("backup", "--data-dir", source, tmp_path / "file").stderr
    assert ("it repairs itself" in said, "replace the node" in said) == (True, False)
    next(source.glob("journal-*")).unlink()
    said = run("backup", "--data-dir", source, tmp_path / "file").stderr
    assert f"`holdfast restore {snapshot}` rescues the snapshot" in said


def test_backup_of_unreachable_cluster_suggests_data_dir_option(tmp_path: Path) -> None:
    (port,) = find_free_ports(1)
    result = run("backup", tmp_path / "file", "--endpoints", f"http://127.0.0.1:{port}")
    assert (result.exit_code, "holdfast backup --data-dir" in result.stderr) == (69, True)


def test_long_backup_step_prints_progress_percentage(capsys: pytest.CaptureFixture[str]) -> None:
    on_progress = begin_step("copying", iter((0.0, 1.0, INTERVAL_SECONDS)).__next__)
    on_progress(1, 4)
    on_progress(3, 4)
    assert capsys.readouterr().err.splitlines() == ["holdfast: copying", "holdfast: copying: 75 %"]
