"""HTTP requests to the cluster administration API, with credentials, retries and failover."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.connection import load_credentials, require_cluster_address
from holdfast.cli.output import fail
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Sequence

    import aiohttp


ADMIN_TIMEOUT_SECONDS: Final = 6.0
"""Timeout of an admin request; longer than a node waits for a leadership transfer or a quorum."""

FAILOVER_CODES: Final = frozenset({Code.NO_LEADER, Code.OVERLOADED, Code.CONFLICT})
"""Error codes after which the request is sent to the next node.

The failing node may be cut off from the leader, or may not know a new member yet.
"""

LEADER_WAIT_SECONDS: Final = 4.0
"""How long an admin request is retried while the cluster elects a leader."""
RETRY_INTERVAL_SECONDS: Final = 0.5


class AdminRequestError(Exception):
    """An admin request that no node carried out, with the last node's reason as its message."""

    def __init__(self, message: str, exit_code: int, code: object = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.code = code


def parse_node_urls(endpoints: str) -> tuple[str, ...]:
    """Parse `--endpoints` into the nodes' base URLs, or exit with a usage error."""
    from holdfast.connection.http import parse_endpoints

    require_cluster_address(endpoints)
    try:
        return parse_endpoints(endpoints)
    except ValueError as error:
        fail(f"--endpoints: {error}", exit_codes.USAGE)


def exit_code_for_error(code: object) -> int:
    """Return the process exit code for an API error code."""
    if code == Code.BAD_REQUEST:
        return exit_codes.USAGE
    return exit_codes.UNREACHABLE if code == Code.NO_LEADER else exit_codes.FAILED


def describe_request_error(url: str, error: Exception) -> str:
    """Explain why a request to `url` got no usable response, with a remedy if one is known."""
    from holdfast.connection.connect_errors import CONNECT_ERRORS, classify_connect_error
    from holdfast.connection.requester import unreachable_error

    if isinstance(error, CONNECT_ERRORS):
        return str(unreachable_error(classify_connect_error(url, error)))
    if isinstance(error, ValueError):
        return f"{url} returned an invalid response; check that it is a Holdfast node"
    return f"request to {url} was interrupted: {str(error) or 'timed out'}"


def open_http_session(seconds: float | None, **socket_timeouts: float) -> aiohttp.ClientSession:
    """Open an HTTP session that sends the current command's credentials.

    `seconds` limits each whole request, and `socket_timeouts` are passed to `aiohttp.ClientTimeout`.
    Requires a running event loop and a command with `endpoints_option`. The caller closes the session.
    """
    import aiohttp

    credentials = load_credentials()
    headers = {} if credentials.token is None else {"Authorization": f"Bearer {credentials.token}"}
    # The address may be a load balancer, where a new connection can reach another node.
    connector = aiohttp.TCPConnector(
        ssl=True if credentials.tls is None else credentials.tls, force_close=True
    )
    timeout = aiohttp.ClientTimeout(seconds, **socket_timeouts)
    return aiohttp.ClientSession(timeout=timeout, headers=headers, connector=connector)


async def post_to_cluster(
    http: aiohttp.ClientSession, urls: Sequence[str], action: str, body: dict[str, Any] | None
) -> dict[str, Any]:
    """POST to `/v1/cluster/<action>` on each node in turn and return the first successful response.

    Retries while there is no leader. Raises `AdminRequestError` if no node succeeds.
    """
    for _ in range(round(LEADER_WAIT_SECONDS / RETRY_INTERVAL_SECONDS)):
        try:
            return await _post_with_failover(http, urls, action, body)
        except AdminRequestError as refused:
            if refused.code != Code.NO_LEADER:
                raise
        await asyncio.sleep(RETRY_INTERVAL_SECONDS)
    return await _post_with_failover(http, urls, action, body)


async def _post_with_failover(
    http: aiohttp.ClientSession, urls: Sequence[str], action: str, body: dict[str, Any] | None
) -> dict[str, Any]:
    import aiohttp

    message, exit_code = "no node of the cluster responded", exit_codes.UNREACHABLE
    code = None
    for url in urls:
        try:
            async with http.post(f"{url}{wire.API_PREFIX}/cluster/{action}", json=body) as response:
                payload: dict[str, Any] = await response.json(content_type=None)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            if code is None:
                message = f"no node of the cluster responded: {describe_request_error(url, error)}"
            continue
        if response.status == 200:
            return payload
        code = payload.get("code")
        message = str(payload.get("detail", f"{url} returned HTTP {response.status}"))
        exit_code = exit_code_for_error(code)
        if code not in FAILOVER_CODES:
            break
    raise AdminRequestError(message, exit_code, code)


async def post_or_exit(endpoints: str, action: str, body: dict[str, Any] | None) -> dict[str, Any]:
    """Send an admin request and return the response body, or print the error and exit."""
    async with open_http_session(ADMIN_TIMEOUT_SECONDS) as http:
        try:
            return await post_to_cluster(http, parse_node_urls(endpoints), action, body)
        except AdminRequestError as refused:
            fail(str(refused), refused.exit_code)
