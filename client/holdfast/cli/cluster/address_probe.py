"""Checks whether a node answers at the HTTP address that the cluster gives to its clients.

The address may be mistyped and belong to another server, so no bearer token is sent to it.
"""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from holdfast import wire
from holdfast.cli.connection import load_credentials
from holdfast.protocol.decoding import decode_problem, decode_response
from holdfast.protocol.views import ClusterView

if TYPE_CHECKING:
    from collections.abc import Mapping

    import aiohttp

PROBE_TIMEOUT_SECONDS: Final = 3.0
NO_ANSWER: Final = "does not answer"


def open_anonymous_session() -> aiohttp.ClientSession:
    """Open an HTTP session that uses the command's TLS settings but sends no bearer token."""
    import aiohttp

    connector = aiohttp.TCPConnector(ssl=load_credentials().tls or True)
    timeout = aiohttp.ClientTimeout(PROBE_TIMEOUT_SECONDS)
    return aiohttp.ClientSession(connector=connector, timeout=timeout)


async def find_http_faults(cluster: str, urls: Mapping[str, str]) -> dict[str, str]:
    """Probe the URL of each node, and return what is wrong with it, by node name.

    The result is empty if no URL answers at all: this machine is then outside the nodes' network, as behind a proxy.
    """
    faults = await asyncio.gather(*(probe_http(cluster, node, url) for node, url in urls.items()))
    if all(faults):
        return {}
    return {node: fault for node, fault in zip(urls, faults, strict=True) if fault}


async def probe_http(cluster: str, node: str, url: str) -> str | None:
    """Return why `url` is not the address of `node`, as a predicate such as "does not answer", or None.

    A node that requires credentials does not say its name, and is taken for the expected one.
    """
    import aiohttp

    from holdfast.stores.connection.connect_errors import describe_connect_error

    target = f"{url.rstrip('/')}{wire.API_PREFIX}/cluster"
    try:
        async with (
            open_anonymous_session() as http,
            http.get(target, allow_redirects=False) as response,
        ):
            body = await response.json(content_type=None)
        if response.status != HTTPStatus.OK:
            is_wrong_port = response.status in (HTTPStatus.BAD_REQUEST, HTTPStatus.NOT_FOUND)
            has_code = isinstance(body, dict) and decode_problem(body).code
            return "is not a node's HTTP port" if is_wrong_port or not has_code else None
        view = decode_response(body, ClusterView)
        found = view.node, view.cluster
    except aiohttp.ClientSSLError as error:
        return f"fails TLS ({describe_connect_error(error)})"
    except aiohttp.ClientError, TimeoutError:
        return NO_ANSWER
    except ValueError:
        return "is not a node's HTTP port"
    if not view.cluster:
        return "is not a node's HTTP port"
    return None if found == (node, cluster) else f"belongs to node {found[0]} of cluster {found[1]}"
