"""Tests that `holdfast backup` reports damaged downloads, writes only verified backups and rotates only its own files."""

import asyncio
import contextlib
import os
from datetime import UTC, datetime

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from click.testing import CliRunner

from holdfast.cli.app import command
from holdfast.table.limits.definitions import Limits
from holdfast.table.machine import Machine
from holdfast_coordinator.cli import backup_pipe
from holdfast_coordinator.cli.backup_folder import lock_backup_folder
from holdfast_coordinator.raft.snapshot.snapshots import write_snapshot
from holdfast_coordinator.raft.storage.disk import OsDirectory
from kit.command import run

pytestmark = pytest.mark.slow

REFUSAL = {"code": "no_leader", "detail": "this node's store is damaged"}


@pytest.fixture
def intact(tmp_path):
    payload = Machine(Limits()).snapshot()
    write_snapshot(OsDirectory(tmp_path), "source", cluster="c", index=4, term=2, payload=payload)
    return (tmp_path / "source").read_bytes()


def flip_last_bit(content):
    return content[:-1] + bytes([content[-1] ^ 1])


async def back_up(file, *responses, options=()):
    """Run `holdfast backup` against one fake server per response, and return the result and the servers' URLs.

    A response of None stands for a server that is stopped.
    """
    urls, stopped = [], []
    async with contextlib.AsyncExitStack() as stack:
        for response in responses:

            async def respond(request, response=response):
                if isinstance(response, dict):
                    return web.json_response(response, status=503)
                return web.Response(body=response)

            app = web.Application()
            app.router.add_post("/v1/cluster/backup", respond)
            server = await stack.enter_async_context(TestServer(app, host="127.0.0.1"))
            urls.append(f"http://127.0.0.1:{server.port}")
            if response is None:
                stopped.append(server)
        for server in stopped:
            await server.close()
        return await asyncio.to_thread(
            run, "backup", file, *options, "--endpoints", ",".join(urls)
        ), urls


async def test_backup_names_the_damaged_nodes_and_takes_the_next(tmp_path, intact):
    file = tmp_path / "the.backup"
    result, urls = await back_up(file, flip_last_bit(intact) + b"longer", REFUSAL, intact)
    assert (result.exit_code, file.read_bytes()) == (0, intact)
    assert f"no backup from {urls[0]}: its backup is damaged" in result.stderr
    assert f"no backup from {urls[1]}: this node's store is damaged" in result.stderr
    assert ".partial" not in result.stderr


async def test_previous_backup_is_kept_if_every_node_is_damaged(tmp_path, intact):
    file = tmp_path / "the.backup"
    file.write_bytes(b"of last night")
    result, urls = await back_up(file, flip_last_bit(intact), intact[:-3])
    assert (result.exit_code, file.read_bytes()) == (1, b"of last night")
    assert f"no node sent an intact backup; damaged: {', '.join(sorted(urls))}" in result.stderr
    assert not list(tmp_path.glob("*.partial"))


async def test_backup_names_an_unreachable_node_once(tmp_path, intact):
    result, urls = await back_up(tmp_path / "the.backup", None, intact)
    assert result.exit_code == 0
    assert f"{urls[0]} cannot be reached" in result.stderr
    assert result.stderr.count(urls[0]) == 1


@pytest.mark.parametrize("name", ["-", "/dev/stdout", "/dev/fd/1"])
async def test_standard_output_gets_the_verified_backup_and_nothing_else(name, intact):
    result, _ = await back_up(name, flip_last_bit(intact), intact, options=["--json"])
    assert (result.exit_code, result.stdout_bytes) == (0, intact)
    result, _ = await back_up(name, flip_last_bit(intact))
    assert (result.exit_code, result.stdout_bytes) == (1, b"")


async def test_named_pipe_gets_the_backup_and_stays_a_pipe(tmp_path, intact):
    os.mkfifo(fifo := tmp_path / "fifo")
    with os.fdopen(os.open(fifo, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        result, _ = await back_up(fifo, intact)
        assert (result.exit_code, reader.read(), fifo.is_fifo()) == (0, intact, True)


async def test_backup_to_a_terminal_is_refused(intact):
    ends = os.openpty()
    result, _ = await back_up(os.ttyname(ends[1]), intact)
    for each in ends:
        os.close(each)
    assert result.exit_code == 2
    assert "is a terminal" in result.stderr


def test_verify_reads_standard_input(intact):
    for content, code in [(intact, 0), (intact[:-1], 1), (b"", 1)]:
        result = CliRunner().invoke(command, ["backup", "verify", "-"], input=content)
        assert result.exit_code == code
        assert "/dev/stdin" in result.output


async def test_failed_backups_remove_no_delivered_one_and_do_not_pile_up(tmp_path, intact):
    folder = tmp_path / "backups"
    upload = ["--keep", 1, "--pipe", f'cat | cat > {tmp_path}/"$HOLDFAST_BACKUP_NAME"; echo sent']
    assert (await back_up(folder, intact, options=upload))[0].exit_code == 0
    [delivered] = folder.iterdir()
    assert (tmp_path / delivered.name).read_bytes() == intact
    for index in (5, 6):
        payload = Machine(Limits()).snapshot()
        write_snapshot(
            OsDirectory(tmp_path), f"s{index}", cluster="c", index=index, term=2, payload=payload
        )
        later = (tmp_path / f"s{index}").read_bytes()
        result, _ = await back_up(folder, later, options=["--keep", 1, "--pipe", "false"])
        assert result.exit_code == 1
    assert (await back_up(folder, intact[:-1], options=upload))[0].exit_code == 1
    assert {each.read_bytes() for each in folder.iterdir()} == {intact, later}
    assert (await back_up(folder, later, options=upload))[0].exit_code == 0
    assert [each.read_bytes() for each in folder.iterdir()] == [later]


@pytest.mark.parametrize("size", [100, 300_000])
@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("(cat; exit 3) | cat > /dev/null", "exited with 3"),
        ("cat > /dev/null; false; echo sent", "exited with 1"),
        ("", "did not read"),
        ("head -c 10 > /dev/null", "did not read"),
        ("gzip", "printed the backup"),
        ("cat > /dev/null$MISTYPED_NAME", "exit"),
        ("sleep 20 | cat", "no progress"),
    ],
)
def test_delivery_fails_unless_the_whole_command_takes_the_whole_backup(
    tmp_path, monkeypatch, size, line, reason
):
    if reason == "no progress":
        monkeypatch.setattr(backup_pipe, "STALL_SECONDS", 0.05)
    (tmp_path / "b").write_bytes(bytes(size))
    with pytest.raises(backup_pipe.DeliveryError, match=reason):
        backup_pipe.deliver_backup(tmp_path / "b", "b", line)


@pytest.mark.parametrize(("cluster", "first_index"), [("old", 1), ("new", 20)])
def test_rotation_spares_other_clusters_and_files_although_the_clock_runs_back(
    tmp_path, cluster, first_index
):
    def add(name, index):
        with lock_backup_folder(tmp_path) as folder:
            folder.incoming.touch()
            file = folder.choose_name(name, index, datetime(2100 - index, 1, 1, tzinfo=UTC))
            folder.keep_newest(folder.incoming, file, 2)
            return file

    old = [add("old", index) for index in (8, 9, 10)]
    foreign = [tmp_path / "holdfast-mine.backup", tmp_path / f"{old[0].name}.age"]
    for each in foreign:
        each.touch()
    new = [add(cluster, index) for index in (first_index, 30, 31, 32)]
    assert set(tmp_path.iterdir()) == {*foreign, *old[-2:], *new[-2:]}


def test_second_backup_into_a_folder_in_use_is_refused(tmp_path):
    with lock_backup_folder(tmp_path):
        result = run("backup", tmp_path, "--keep", 1, "--endpoints", "memory://")
    assert "another backup is being written" in result.stderr
