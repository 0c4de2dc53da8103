"""Runs the console of a store until the command is stopped, and tells the user how to reach it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import webbrowser
from typing import TYPE_CHECKING, Final

from aiohttp import web

from holdfast.cli import exit_codes
from holdfast.cli.output import fail, print_line, print_notice
from holdfast.cli.store_console.access import HOST, Access
from holdfast.cli.store_console.calls import StoreCalls, StoreMissing, StoreUnavailable
from holdfast.cli.store_console.routes import create_app
from holdfast.errors import HoldfastError
from holdfast.protocol.bodies import ReadLocksBody
from holdfast.protocol.problems import Problem
from holdfast.runtime.clock import BootClock

if TYPE_CHECKING:
    from holdfast.stores.store_address import StoreAddress

STOP_SECONDS: Final = 1.0
"""How long Ctrl-C waits for the calls that are running."""


async def serve_console(
    address: StoreAddress, *, port: int, route: str, can_change: bool, opens_browser: bool
) -> None:
    """Serve the console of a store until cancelled. Exit if the store or the port cannot be used.

    Args:
        address: A SQL or Redis store.
        port: The port on loopback, or 0 for any.
        route: The screen at which the link opens, as in `/lock/KEY`, or an empty string.
        can_change: Whether the page may force locks and resolve keys.
        opens_browser: Whether to start a browser.
    """
    clock = BootClock()
    try:
        store = StoreCalls(address, clock)
    except (ValueError, ModuleNotFoundError, HoldfastError) as error:
        fail(f"--endpoints: {error}", exit_codes.USAGE)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(store.aclose)
        await _require_readable(store)
        access = Access(clock)
        app = create_app(store, access, can_change=can_change)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=STOP_SECONDS)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        port = await _listen(runner, port)
        _announce(store.name, port, can_change=can_change, opens_browser=opens_browser)
        link = f"http://{HOST}:{port}/ui/#token="
        print_line(f"{link}{access.token}{route}")
        if opens_browser:  # on a thread, because some browsers return only when they are closed
            launch = f"{link}{access.issue_launch_code()}{route}"
            threading.Thread(target=webbrowser.open, args=(launch,), daemon=True).start()
        await asyncio.Event().wait()


async def _require_readable(store: StoreCalls) -> None:
    """Exit unless the store lists its locks, so that a wrong address fails in the terminal and not in the browser."""
    try:
        await store.read(ReadLocksBody(limit=1))
    except (StoreMissing, Problem) as error:
        fail(str(error), exit_codes.USAGE)
    except StoreUnavailable as error:
        fail(str(error), exit_codes.UNREACHABLE)


async def _listen(runner: web.AppRunner, port: int) -> int:
    try:
        await web.TCPSite(runner, HOST, port).start()
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        fail(
            f"cannot listen on {HOST}:{port}: {reason}; choose another --port, or leave it out",
            exit_codes.FAILED,
        )
    return int(runner.addresses[0][1])


def _announce(name: str, port: int, *, can_change: bool, opens_browser: bool) -> None:
    print_notice(f"serving the console of {name} until you press Ctrl-C")
    if can_change:
        print_notice("anybody on this machine who has the link can end holds by force")
    else:
        print_notice("it is read-only; to end a hold by force, add --allow-changes")
    if not opens_browser:
        print_notice(f"from another machine, first run: ssh -L {port}:{HOST}:{port} THIS_HOST")
