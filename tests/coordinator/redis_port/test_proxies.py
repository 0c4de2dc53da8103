"""Tests of the Redis configurations in deploy/proxies, run by real HAProxy and nginx with only the addresses changed."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess

import pytest

from holdfast_coordinator.local_cluster import find_free_ports
from kit.requirements import cannot_run
from kit.waiting import is_listening, until
from kit.web_servers import ROOT, UNPACKED

STREAM_MODULE = UNPACKED / "ngx_stream_module.so"

pytestmark = [pytest.mark.release, pytest.mark.timeout(180)]


@pytest.fixture
def run_proxy(external_programs, tmp_path):
    @contextlib.asynccontextmanager
    async def run(name, redis_ports, http_ports=()):
        if not STREAM_MODULE.exists():
            script = ROOT / "tools" / "install" / "get_proxies.sh"
            result = subprocess.run([script], capture_output=True, text=True, check=False)  # noqa: S603, ASYNC221 - our script
            if result.returncode != 0:
                cannot_run(name, f"{script.name}: {result.stderr.strip()[-300:]}")
        (port,) = find_free_ports(1)
        (source,) = (ROOT / "deploy" / "proxies").glob(f"{name}-redis.*")
        text = source.read_text().replace("127.0.0.1:7800", f"127.0.0.1:{port}")
        for number, redis_port in enumerate(redis_ports, 1):
            text = text.replace(f"10.0.0.{number}:7801", f"127.0.0.1:{redis_port}")
        for http_port in http_ports:
            text = text.replace("port 7601\n", f"port {http_port}\n", 1)
        assert "10.0.0." not in text
        options = ["-db", "-f"]
        if name == "nginx":
            text = f"load_module {STREAM_MODULE}; daemon off; master_process off; pid pid; events {{}}\n{text}"
            options = ["-p", str(tmp_path), "-e", "stderr", "-c"]
        (tmp_path / source.name).write_text(text)
        process = await asyncio.create_subprocess_exec(
            UNPACKED / name,
            *options,
            source.name,
            cwd=tmp_path,
            env={**os.environ, "LD_LIBRARY_PATH": str(UNPACKED)},
            stdin=subprocess.DEVNULL,
        )
        try:
            await until(lambda: process.returncode is not None or is_listening(port))
            assert process.returncode is None, f"{name} has exited; see the captured output"
            yield port
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()

    return run


@contextlib.asynccontextmanager
async def connect(port):
    """Yield a function that sends an inline command on one connection and returns the reply's first line.

    The function returns empty bytes if the connection is closed.
    """
    reader, writer = await asyncio.open_connection("127.0.0.1", port)

    async def ask(command):
        writer.write(command.encode() + b"\r\n")
        try:
            return (await reader.readline()).strip()
        except ConnectionError:
            return b""

    with contextlib.closing(writer):
        yield ask


async def ask_once(port, command):
    async with connect(port) as ask:
        return await ask(command)


def list_ports(addresses):
    return [int(address.rpartition(":")[2]) for address in addresses]


async def test_haproxy_moves_clients_off_a_frozen_node_and_their_lock_stays_held(
    new_cluster, run_proxy
):
    async with new_cluster(redis=True) as local, contextlib.AsyncExitStack() as stack:
        ports = list_ports(local.redis.values()), list_ports(map(local.url, local.names))
        port = await stack.enter_async_context(run_proxy("haproxy", *ports))

        async def replies(command, expected):
            return await ask_once(port, command) == expected

        await until(lambda: replies("SET k me", b"+OK"))
        clients = [await stack.enter_async_context(connect(port)) for _ in range(6)]
        assert [await ask("PING") for ask in clients] == [b"+PONG"] * 6

        local.signal(local.names[0], signal.SIGSTOP)
        stack.callback(local.signal, local.names[0], signal.SIGCONT)
        # These clients have no timeout, so only the proxy can end their wait.
        assert b"" in await asyncio.gather(*(ask("EXISTS k") for ask in clients))
        for _ in range(6):
            await until(lambda: replies("SET k you NX", b"$-1"))
        await until(lambda: replies("DELIFEQ k me", b":1"))


async def test_nginx_skips_a_node_that_refuses_connections(cluster, run_proxy):
    async with run_proxy("nginx", [*find_free_ports(1), *cluster.ports[1:]]) as port:
        assert [await ask_once(port, "ECHO a") for _ in range(4)] == [b"$1"] * 4
