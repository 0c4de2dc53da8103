"""The simulated payment provider as a process that serves HTTP on loopback.

    POST /execute    a `Message`, with the header Idempotency-Key    200 reference, 402 declined, or no response
    POST /find       an `Order`                                      200 reference or null, 503 lookup failed
    GET  /statement                                                  200 the provider's books

The process ends when its standard input closes, so it cannot outlive a demo that was killed.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING

import msgspec
from aiohttp import web

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_demo.message_store import Message, Order
from holdfast_demo.provider import Declined, LookupFailed, Provider

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path


def open_loopback_listener() -> tuple[socket.socket, str]:
    """Return a listening socket on a free loopback port, and its URL."""
    (port,) = find_free_ports(1)
    return socket.create_server(("127.0.0.1", port)), f"http://127.0.0.1:{port}"


@asynccontextmanager
async def serve(
    provider: Provider, listener: socket.socket, latency_seconds: float
) -> AsyncIterator[None]:
    """Serve `provider` in this process for the duration of the block."""
    loop = asyncio.get_running_loop()

    async def execute(request: web.Request) -> web.Response:
        message = msgspec.json.decode(await request.read(), type=Message)
        try:
            reference = provider.execute_order(
                message, request.headers["Idempotency-Key"], loop.time()
            )
        except Declined as declined:
            raise web.HTTPPaymentRequired(text=str(declined)) from None
        if reference is None:
            await loop.create_future()  # cancelled when the client gives up
        await asyncio.sleep(latency_seconds)
        return web.json_response(reference)

    async def find(request: web.Request) -> web.Response:
        order = msgspec.json.decode(await request.read(), type=Order)
        try:
            return web.json_response(provider.find_reference(order))
        except LookupFailed as failed:
            raise web.HTTPServiceUnavailable(text=str(failed)) from None

    async def statement(_request: web.Request) -> web.Response:
        return web.json_response(body=msgspec.json.encode(provider.statement))

    app = web.Application()
    app.add_routes(
        [web.post("/execute", execute), web.post("/find", find), web.get("/statement", statement)]
    )
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()


@asynccontextmanager
async def run_provider_subprocess(latency_seconds: float, log: Path) -> AsyncIterator[str]:
    """Run a provider process for the duration of the block, and yield its URL. Requests queue until it has started."""
    listener, url = open_loopback_listener()
    with listener, log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__, str(listener.fileno()), str(latency_seconds)),
            stdin=asyncio.subprocess.PIPE,
            stdout=output,
            stderr=output,
            pass_fds=(listener.fileno(),),
            start_new_session=True,  # Ctrl-C goes to the demo, which stops its processes in order
        )
    try:
        yield url
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def _main(listener: socket.socket, latency_seconds: float) -> None:
    async with serve(Provider(), listener, latency_seconds):
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(_main(socket.socket(fileno=int(sys.argv[1])), float(sys.argv[2])))
