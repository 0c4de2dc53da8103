"""A reverse proxy that sends each HTTP request to the next node, as nginx does by default.

It makes no health checks and passes no WebSocket upgrade. It tries another node only if it cannot connect.
"""

from __future__ import annotations

import contextlib
import itertools
from typing import TYPE_CHECKING, Final

import aiohttp
from aiohttp import hdrs, web

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

UPSTREAM_SECONDS: Final = 60.0
"""nginx's default timeout for connecting and for reading."""
_REQUEST_HEADERS: Final = (hdrs.CONTENT_TYPE, hdrs.ACCEPT)
_RESPONSE_HEADERS: Final = (hdrs.CONTENT_TYPE, hdrs.RETRY_AFTER)


@contextlib.asynccontextmanager
async def round_robin_proxy(upstreams: Sequence[str]) -> AsyncIterator[str]:
    """Run a round-robin HTTP proxy on loopback in front of the `upstreams` URLs, and yield the proxy's URL."""
    turns = itertools.count()

    async def forward(request: web.BaseRequest) -> web.Response:
        body, first = await request.read(), next(turns)
        headers = {
            name: request.headers[name] for name in _REQUEST_HEADERS if name in request.headers
        }
        for turn in range(first, first + len(upstreams)):
            url = upstreams[turn % len(upstreams)] + request.raw_path
            try:
                async with http.request(request.method, url, data=body, headers=headers) as got:
                    kept = {
                        name: got.headers[name] for name in _RESPONSE_HEADERS if name in got.headers
                    }
                    return web.Response(status=got.status, body=await got.read(), headers=kept)
            except aiohttp.ClientConnectorError:
                continue
            except aiohttp.ClientError, TimeoutError:
                break
        return web.Response(status=502, text="Bad Gateway")

    async with aiohttp.ClientSession(
        connector=aiohttp.TCPConnector(force_close=True, limit=0),
        timeout=aiohttp.ClientTimeout(total=UPSTREAM_SECONDS),
    ) as http:
        runner = web.ServerRunner(web.Server(forward, handler_cancellation=True, access_log=None))
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            yield f"http://127.0.0.1:{runner.addresses[0][1]}"
        finally:
            await runner.cleanup()
