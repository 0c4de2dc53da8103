"""`holdfast backup` names a node whose backup is damaged, and asks the next."""

import asyncio
import contextlib

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from holdfast.table import Limits, Machine
from holdfast_coordinator.raft.snapshot.snapshots import write_snapshot
from holdfast_coordinator.raft.storage.disk import OsDirectory
from kit.command import run

REFUSAL = {"code": "no_leader", "detail": "this node's store is damaged"}


@pytest.fixture
def intact(tmp_path):
    payload = Machine(Limits()).snapshot()
    write_snapshot(OsDirectory(tmp_path), "source", cluster="c", index=4, term=2, payload=payload)
    return (tmp_path / "source").read_bytes()


def flip_last_bit(content):
    return content[:-1] + bytes([content[-1] ^ 1])


async def back_up(file, *responses):
    """Run the command against one server for each response, stopped if that is None; return its result and their URLs."""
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
        return await asyncio.to_thread(run, "backup", file, "--endpoints", ",".join(urls)), urls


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
