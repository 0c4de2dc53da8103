"""Tests that deadlines, renewals and `on_lost` work under gevent while a database driver waits in C or in a wait callback."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import sys
from asyncio.subprocess import PIPE
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from psycopg2 import extensions, extras
from sqlalchemy import create_engine, make_url
from sqlalchemy.exc import OperationalError

import holdfast
from holdfast_ledger import Ledger
from kit.proxy import Proxy

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PROGRAM = Path(__file__).with_name("gevent_sql_program.py")
PATIENCE_SECONDS = 60.0
REQUESTS_MAX = 1000
"""More requests than a scenario sends."""


async def run_scenario(
    scenario: str, address: str, options: list[str], silence: Callable[[], None] | None = None
) -> None:
    """Run a scenario to its end, and call `silence` when it asks for that."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, PROGRAM, scenario, address, *options, stdin=PIPE, stdout=PIPE, stderr=PIPE
    )
    assert child.stdout is not None
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            if silence is not None and await child.stdout.readline() == b"ready\n":
                silence()
            output, errors = await child.communicate(b"go\n")
    finally:
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    assert (child.returncode, output) == (0, b"done\n"), errors.decode()
    assert b"Traceback" not in errors, errors.decode()


def build_address(url: str, driver: str, port: int) -> str:
    changed = make_url(url).set(drivername=f"postgresql+{driver}", port=port)
    return changed.render_as_string(hide_password=False)


@pytest.fixture
def silent_port() -> Iterator[int]:
    """Yield a port on loopback that accepts connections and never answers."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@pytest.fixture
def _wait_callback() -> Iterator[None]:
    extensions.set_wait_callback(extras.wait_select)
    yield
    extensions.set_wait_callback(None)


@pytest.mark.parametrize(
    ("scenario", "setup"),
    [
        ("keep_the_lock", "psycopg2"),
        pytest.param("repeat_a_call", "psycopg2 engine", marks=pytest.mark.release),
        pytest.param("repeat_a_call", "psycopg2 callback", marks=pytest.mark.release),
        pytest.param("repeat_a_call", "psycopg2 late-callback", marks=pytest.mark.release),
        ("repeat_a_call", "psycopg preloaded"),
        pytest.param("repeat_a_booking", "psycopg2", marks=pytest.mark.release),
        ("repeat_a_booking", "psycopg2 callback engine"),
    ],
)
async def test_work_goes_on_when_the_open_connections_are_silent(
    postgres_url: str, scenario: str, setup: str
) -> None:
    driver, *options = setup.split()
    async with Proxy(make_url(postgres_url).port) as proxy:
        address = build_address(postgres_url, driver, proxy.port)
        await run_scenario(scenario, address, options, proxy.freeze)


@pytest.mark.parametrize(
    "setup",
    [
        "psycopg2 engine",
        pytest.param("psycopg2 callback", marks=pytest.mark.release),
        pytest.param("psycopg", marks=pytest.mark.release),
        pytest.param("psycopg preloaded", marks=pytest.mark.release),
    ],
)
async def test_holder_is_told_and_exits_when_new_connections_are_silent_too(
    postgres_url: str, setup: str
) -> None:
    driver, *options = setup.split()
    async with Proxy(make_url(postgres_url).port) as proxy:

        def silence() -> None:
            for after in range(REQUESTS_MAX):
                proxy.interrupt(after, "request", "freeze")

        address = build_address(postgres_url, driver, proxy.port)
        await run_scenario("lose_the_lock", address, options, silence)


@pytest.mark.release
async def test_exit_waits_for_a_pool_thread_that_destroys_its_hub(postgres_url: str) -> None:
    address = postgres_url.replace("+psycopg:", "+psycopg2:")
    await run_scenario("exit_while_a_pool_thread_destroys_its_hub", address, [])


@pytest.mark.release
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
async def test_client_that_closes_during_a_silent_call_leaves_no_thread(
    postgres_url: str, driver: str
) -> None:
    async with Proxy(make_url(postgres_url).port) as proxy:
        address = build_address(postgres_url, driver, proxy.port)
        await run_scenario("close_during_a_silent_call", address, [], proxy.freeze)


@pytest.mark.slow
async def test_closed_clients_that_have_used_native_threads_leave_memory(tmp_path: Path) -> None:
    await run_scenario("close_several_clients", f"sqlite:///{tmp_path}/locks.db", [])


@pytest.mark.slow
async def test_holder_is_told_while_sqlite_waits_for_a_busy_file(tmp_path: Path) -> None:
    await run_scenario("lose_the_lock_on_a_busy_file", f"sqlite:///{tmp_path}/locks.db", [])


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", ["callback", pytest.param("callback engine", marks=pytest.mark.release)]
)
async def test_connecting_times_out_under_a_wait_callback(silent_port: int, options: str) -> None:
    address = f"postgresql+psycopg2://app@127.0.0.1:{silent_port}/app"
    await run_scenario("give_up_connecting", address, options.split())


@pytest.mark.release
async def test_client_passes_over_a_silent_host_under_a_wait_callback(
    postgres_url: str, silent_port: int
) -> None:
    address = postgres_url.replace("+psycopg:", "+psycopg2:")
    address = address.replace("@", f"@127.0.0.1:{silent_port},")
    await run_scenario("take_a_lock", address, ["callback"])


@pytest.mark.release
@pytest.mark.parametrize("options", ["", "callback"])
async def test_hook_that_holds_a_lock_stays_on_the_thread_of_the_client(
    postgres_url: str, options: str
) -> None:
    address = postgres_url.replace("+psycopg:", "+psycopg2:")
    await run_scenario("connect_through_a_hook", address, options.split())


@pytest.mark.release
async def test_call_on_mariadb_is_repeated_when_the_open_connections_are_silent(
    mariadb_url: str,
) -> None:
    url = make_url(mariadb_url)
    async with Proxy(url.port) as proxy:
        address = url.set(port=proxy.port).render_as_string(hide_password=False)
        await run_scenario("repeat_a_call", address, [], proxy.freeze)


@pytest.mark.slow
@pytest.mark.usefixtures("_wait_callback")
def test_connecting_times_out_under_a_wait_callback_without_gevent(silent_port: int) -> None:
    with pytest.raises(OperationalError, match="timeout expired"):
        Ledger(f"postgresql+psycopg2://app@127.0.0.1:{silent_port}/app?connect_timeout=1")


@pytest.mark.usefixtures("_wait_callback")
@pytest.mark.parametrize(("is_engine", "warnings"), [(True, 1), (False, 0)])
def test_only_an_engine_whose_connecting_has_no_deadline_is_warned_about(
    postgres_url: str, caplog: pytest.LogCaptureFixture, is_engine: bool, warnings: int
) -> None:
    address = postgres_url.replace("+psycopg:", "+psycopg2:")
    with holdfast.connect_sync(create_engine(address) if is_engine else address) as hf:
        assert hf.acquire_lock("first")
        hf._ensure_loop_thread().client._transport._store._database.close()
        assert hf.acquire_lock("on a new connection")
    assert sum("ignores connect_timeout" in each for each in caplog.messages) == warnings
