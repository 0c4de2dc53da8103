"""Tests of `holdfast backup verify` and `holdfast restore`: refusals, and identical results on every machine."""

from __future__ import annotations

import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast.table.operations import Acquire, Entry, OpenSession, Origin
from holdfast_coordinator.config import load
from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_coordinator.offline.bootstrap_check import (
    explain_ignored_bootstrap,
    find_missing_bootstrap_error,
)
from holdfast_coordinator.raft.membership.configuration import (
    Configuration,
    Member,
    build_snapshot_payload,
)
from holdfast_coordinator.raft.membership.peers import PeerRegistry
from holdfast_coordinator.raft.snapshot.snapshots import write_snapshot
from holdfast_coordinator.raft.storage.datadir import DataDirectory
from holdfast_coordinator.raft.storage.disk import OsDirectory
from kit.command import run, run_for_json

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.slow


def state() -> bytes:
    machine = Machine(Limits())
    operations = (
        OpenSession("s" * 32, 10_000),
        Acquire(("payments/1234",), "s" * 32, owner="worker"),
        Acquire(("payments/99",), "s" * 32),
    )
    addressed = tuple((Origin("n1", 1, n), each) for n, each in enumerate(operations, 1))
    machine.apply(Entry(1, 5, addressed))
    return machine.snapshot()


def write(folder: Path, payload: bytes, cluster: str = "test") -> Path:
    write_snapshot(
        OsDirectory(folder), "the.backup", cluster=cluster, index=42, term=7, payload=payload
    )
    return folder / "the.backup"


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return write(tmp_path, state())


@pytest.fixture
def config(tmp_path: Path) -> Callable[..., Path]:
    """Return a function that writes a cluster.yml with free ports."""

    def make(incarnation: int = 1, nodes: int = 3, more: str = "") -> Path:
        ports = find_free_ports(2 * nodes)
        lines = [f"cluster: test\ndata_dir: ./data\nincarnation: {incarnation}\nnodes:"]
        for number in range(1, nodes + 1):
            http, raft = (f"127.0.0.1:{ports.pop()}" for _ in range(2))
            lines.append(f"  - {{name: n{number}, http: '{http}', raft: '{raft}'}}")
        path = tmp_path / "cluster.yml"
        path.write_text("\n".join([*lines, more, ""]))
        return path

    return make


def test_verify_summarizes_backup_without_listing_keys(file: Path) -> None:
    found = run_for_json("backup", "verify", file)
    assert found["ok"] is True
    shown = {name: found[name] for name in ("cluster", "index", "term", "format", "incarnation")}
    assert shown == {"cluster": "test", "index": 42, "term": 7, "format": 1, "incarnation": 0}
    assert (found["holds"], found["sessions"], found["last_token"]) == (2, 1, 2)
    assert len(found["sha256"]) == 64
    result = run("backup", "verify", file)
    assert result.exit_code == 0
    assert "is intact" in result.stdout
    assert "payments" not in result.stdout


@pytest.mark.parametrize("what", ["verify", "restore"])
def test_a_damaged_backup_is_refused(file: Path, config: Callable[..., Path], what: str) -> None:
    whole = file.read_bytes()
    flipped = bytearray(whole)
    flipped[-1] ^= 1
    machine = Machine.restore(state())
    machine.state.last_token = 1
    impossible = write(file.parent, machine.snapshot()).read_bytes()
    for data, words in (
        (bytes(flipped), "SHA-256"),
        (whole[:-1], "the header says"),
        (b"notes" * 200, "wrong magic number"),
        (impossible, "a hold has a token not yet issued"),
    ):
        file.write_bytes(data)
        arguments: tuple[object, ...] = ("backup", "verify", file)
        if what == "restore":
            arguments = ("restore", file, "--holds", "keep", "--config", config())
        result = run(*arguments)
        assert result.exit_code == 1
        assert words in result.stderr
    assert not (file.parent / "data").exists()


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_restoring_nodes_one_by_one_gives_the_same_state_hash_as_restoring_all_at_once(
    file: Path, config: Callable[..., Path], nodes: int, tmp_path: Path
) -> None:
    path = config(nodes=nodes)
    options = ("--holds", "keep", "--config", path)
    together = run_for_json("restore", file, *options)
    assert together["cluster"] == "test#1"
    assert (together["first_token"], together["holds"]) == (2**40 + 1, 2)
    for number in range(1, nodes + 1):
        place = tmp_path / f"machine-{number}"
        alone = run_for_json("restore", file, *options, "--node", f"n{number}", "--data-dir", place)
        assert alone["directories"] == {f"n{number}": str(place / f"n{number}")}
        assert alone["sha256"] == together["sha256"]
        assert (place / f"n{number}" / "identity.json").exists()


def test_restore_as_root_assigns_files_to_data_dir_owner(
    file: Path, config: Callable[..., Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """When root restores a backup, the restored files must be given to the owner of the node's data directory.

    The systemd service runs as that user, and nothing else would change the files' owner.
    """
    data = tmp_path / "data"
    data.mkdir()
    if os.geteuid() == 0:
        os.chown(data, 7600, 7600)
    user = data.stat().st_uid
    given: dict[Path, int] = {}
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(os, "chown", lambda path, uid, _: given.update({path: uid}))
    run_for_json("restore", file, "--holds", "keep", "--config", config())
    assert given == dict.fromkeys(data.rglob("*"), user)


def test_restore_removes_all_locks_and_sessions_when_told_to_drop_held_locks(
    file: Path, config: Callable[..., Path]
) -> None:
    path = config()
    kept = run_for_json("restore", file, "--holds", "keep", "--config", path)
    other = path.parent / "other"
    dropped = run_for_json(
        "restore", file, "--holds", "drop", "--config", path, "--data-dir", other
    )
    assert (dropped["holds"], dropped["sessions"]) == (0, 0)
    assert dropped["sha256"] != kept["sha256"]


def test_restore_without_backup_starts_fencing_tokens_above_those_of_the_lost_cluster(
    config: Callable[..., Path],
) -> None:
    result = run("restore", "--without-backup", "--config", config(0))
    assert (result.exit_code, "set it above every value used before" in result.stderr) == (1, True)
    begun = run_for_json("restore", "--without-backup", "--config", config(2))
    assert (begun["cluster"], begun["first_token"]) == ("test#2", 2 * 2**40 + 1)
    assert (begun["sessions"], begun["holds"]) == (0, 0)


def test_bootstrap_is_refused_if_the_config_declares_a_restore_that_has_not_been_run(
    config: Callable[..., Path], file: Path
) -> None:
    """If cluster.yml says that the cluster was restored from a backup, nodes without data must not found a new one.

    The operator has to run `holdfast restore` first. A cluster that started empty could repeat old fencing tokens.
    """
    path = config(1, nodes=1)
    result = run("up", "--config", path)
    assert (result.exit_code, "requires a restore" in result.stderr) == (2, True)
    loaded = load(path, {})
    assert "requires a restore" in (explain_ignored_bootstrap(loaded, "n1") or "")
    run_for_json("restore", file, "--holds", "keep", "--config", path)
    assert explain_ignored_bootstrap(loaded, "n1") is None
    assert find_missing_bootstrap_error(loaded) is None
    grown = load(config(1, nodes=3), {})
    assert "holdfast members add n2" in (explain_ignored_bootstrap(grown, "n2") or "")
    assert find_missing_bootstrap_error(grown) is None
    assert explain_ignored_bootstrap(load(config(0, nodes=3), {}), "n2") is None


def test_up_command_refuses_to_start_when_no_existing_data_directory_is_bootstrapped(
    config: Callable[..., Path],
) -> None:
    """`holdfast up` must refuse to start if every existing data directory is waiting to join a cluster.

    A node that first starts without `--bootstrap` waits for a member of a cluster to admit it. If all nodes wait, none
    can admit the others. One node that was started with `--bootstrap` is enough.
    """
    loaded = load(config(0, nodes=3), {})
    assert find_missing_bootstrap_error(loaded) is None
    directories = [node.data_dir for node in loaded.nodes]

    def begin(directory: Path, *, bootstrap: bool) -> None:
        directory.mkdir(parents=True)
        name = directory.name
        PeerRegistry.open(
            OsDirectory(directory),
            node=name,
            directory="ab" * 16,
            members=[name],
            bootstrap=bootstrap,
        )

    begin(directories[0], bootstrap=False)
    result = run("up", "--config", loaded.file)
    assert result.exit_code == 2
    assert "remove these directories, and start again" in result.stderr
    assert str(directories[0]) in result.stderr
    begin(directories[1], bootstrap=True)
    assert find_missing_bootstrap_error(loaded) is None


@pytest.mark.parametrize("arguments", [(), ("--without-backup", "the.backup")])
def test_restore_requires_either_backup_file_or_without_backup_flag(
    config: Callable[..., Path], file: Path, arguments: tuple[str, ...]
) -> None:
    named = [file if each == "the.backup" else each for each in arguments]
    result = run("restore", *named, "--holds", "keep", "--config", config())
    assert (result.exit_code, "--without-backup" in result.stderr) == (2, True)


def test_restore_requires_an_explicit_choice_to_keep_or_drop_held_locks(
    file: Path, config: Callable[..., Path]
) -> None:
    """`holdfast restore` must make the operator choose whether locks that are held in the backup are kept or dropped.

    The `--holds` option has no default, because neither choice is right for every application.
    """
    result = run("restore", file, "--config", config())
    assert result.exit_code == 2
    assert "--holds" in result.stderr


@pytest.mark.parametrize(("before", "configured"), [(0, 0), (3, 3), (3, 1)])
def test_restore_fails_unless_the_configured_cluster_generation_exceeds_the_backups(
    file: Path, config: Callable[..., Path], before: int, configured: int
) -> None:
    if before:
        machine = Machine.restore(state())
        machine.state.last_token += before << 40
        file = write(file.parent, machine.snapshot(), f"test#{before}")
    result = run("restore", file, "--holds", "keep", "--config", config(configured))
    assert result.exit_code == 1
    assert f"`incarnation: {before + 1}`" in result.stderr


def test_restore_refuses_nonempty_directory(
    file: Path, config: Callable[..., Path], tmp_path: Path
) -> None:
    options = ("restore", file, "--holds", "keep", "--config", config())
    place = tmp_path / "data" / "n2"
    place.mkdir(parents=True)
    (place / "journal-1").write_text("of somebody")
    result = run(*options)
    assert result.exit_code == 1
    assert f"data directory {place} is not empty" in result.stderr
    assert not (tmp_path / "data" / "n1" / "identity.json").exists()
    (place / "journal-1").unlink()
    assert run(*options).exit_code == 0
    result = run(*options)
    assert (result.exit_code, "is not empty" in result.stderr) == (1, True)


def test_restore_refuses_directory_of_running_node(
    file: Path, config: Callable[..., Path], tmp_path: Path
) -> None:
    running = DataDirectory.open(tmp_path / "data" / "n1", cluster="test", node="n1")
    result = run("restore", file, "--holds", "keep", "--config", config())
    running.close()
    assert result.exit_code == 1
    assert "in use by a running node" in result.stderr


def test_restore_refuses_while_any_node_is_listening(
    file: Path, config: Callable[..., Path]
) -> None:
    path = config()
    address = path.read_text().split("raft: '")[1].split("'")[0]
    with socket.create_server(("127.0.0.1", int(address.split(":")[1]))):
        result = run("restore", file, "--holds", "keep", "--config", path, "--node", "n3")
    assert result.exit_code == 1
    assert f"a process is listening at {address}" in result.stderr


def test_restore_rejects_node_missing_from_config(file: Path, config: Callable[..., Path]) -> None:
    result = run("restore", file, "--holds", "keep", "--config", config(), "--node", "n9")
    assert result.exit_code == 2
    assert "there is no node 'n9'" in result.stderr


def test_restore_refuses_a_backup_with_more_held_locks_than_the_configured_limit(
    file: Path, config: Callable[..., Path]
) -> None:
    path = config(more="limits: {keys_held_max: 1}")
    result = run("restore", file, "--holds", "keep", "--config", path)
    assert result.exit_code == 1
    assert "keys_held_max" in result.stderr


def test_backup_of_unreachable_cluster_exits_69_and_leaves_no_file(tmp_path: Path) -> None:
    (port,) = find_free_ports(1)
    file = tmp_path / "the.backup"
    result = run("backup", "--endpoints", f"http://127.0.0.1:{port}", file)
    assert result.exit_code == 69
    assert list(tmp_path.iterdir()) == []


def test_restore_takes_the_members_from_cluster_yml_and_not_from_the_backup(
    tmp_path: Path, config: Callable[..., Path]
) -> None:
    members = Configuration(9, (Member("n1"), Member("n7")))
    file = write(tmp_path, build_snapshot_payload(members, state()))
    assert run_for_json("backup", "verify", file)["holds"] == 2
    assert run_for_json("snapshot", "inspect", file)["holds"] == 2
    restored = run_for_json("restore", file, "--config", config(), "--holds", "keep")
    assert sorted(restored["directories"]) == ["n1", "n2", "n3"]
