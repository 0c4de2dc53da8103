"""The simulated payment provider as a process that serves HTTP on loopback.

    POST /execute    a `Message`, with the header Idempotency-Key    200 `Transfer`, or no response
    POST /find       an `Order`                                      200 `Transfer` or null, 503 lookup failed
    GET  /bounces                                                    200 a `Webhook` for each bounced charge
    GET  /webhooks   ?after=N                                        200 `WebhookPage`; the director delivers or loses them
    GET  /statement                                                  200 the provider's books

The process ends when its standard input closes, so it cannot outlive a demo that was killed.
"""

from __future__ import annotations

import asyncio
import socket
import sys
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Final

import msgspec
from aiohttp import web

from holdfast_coordinator.local_cluster import find_free_ports
from holdfast_demo.messages.message_store import Message, Order
from holdfast_demo.provider.provider_rules import LookupFailed, Provider, WebhookPage

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from pathlib import Path

WEBHOOK_WAIT_SECONDS: Final = 0.2
"""How long `GET /webhooks` waits for a new webhook. Each such request also makes the provider decide the charges that are due."""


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
    news = asyncio.Event()

    def respond(body: object) -> web.Response:
        return web.json_response(body=msgspec.json.encode(body))

    async def execute(request: web.Request) -> web.Response:
        message = msgspec.json.decode(await request.read(), type=Message)
        sent = len(provider.webhooks)
        transfer = provider.execute_order(message, request.headers["Idempotency-Key"], loop.time())
        if len(provider.webhooks) > sent:
            news.set()
        if transfer is None:
            await loop.create_future()  # cancelled when the client gives up
        response = respond(transfer)
        await asyncio.sleep(latency_seconds)
        return response

    async def find(request: web.Request) -> web.Response:
        order = msgspec.json.decode(await request.read(), type=Order)
        try:
            return respond(provider.find_transfer(order))
        except LookupFailed as failed:
            raise web.HTTPServiceUnavailable(text=str(failed)) from None

    async def bounces(_request: web.Request) -> web.Response:
        return respond([each for each in provider.webhooks if each.type == "bounced"])

    async def webhooks(request: web.Request) -> web.Response:
        with suppress(TimeoutError):
            await asyncio.wait_for(news.wait(), WEBHOOK_WAIT_SECONDS)
        news.clear()
        provider.advance(loop.time())
        after = int(request.query["after"])
        return respond(WebhookPage(provider.webhooks[after:], provider.undecided))

    async def statement(_request: web.Request) -> web.Response:
        return respond(provider.statement)

    app = web.Application()
    app.add_routes([web.post("/execute", execute), web.post("/find", find)])
    app.add_routes(web.get(f"/{each.__name__}", each) for each in (bounces, webhooks, statement))
    runner = web.AppRunner(app, handler_cancellation=True, shutdown_timeout=0.1)
    await runner.setup()
    try:
        await web.SockSite(runner, listener).start()
        yield
    finally:
        await runner.cleanup()


@asynccontextmanager
async def run_provider_subprocess(
    latency_seconds: float, log: Path, *, has_webhooks: bool
) -> AsyncIterator[str]:
    """Run a provider process for the duration of the block, and yield its URL. Requests queue until it has started."""
    listener, url = open_loopback_listener()
    with listener, log.open("ab") as output:
        process = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", __name__, str(listener.fileno()), str(latency_seconds)),
            str(int(has_webhooks)),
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


async def _main(listener: socket.socket, latency_seconds: float, has_webhooks: bool) -> None:
    async with serve(Provider(has_webhooks=has_webhooks), listener, latency_seconds):
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(
        _main(socket.socket(fileno=int(sys.argv[1])), float(sys.argv[2]), sys.argv[3] == "1")
    )
