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
    from collections.abc import Collection, Sequence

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
    """An admin request that no node confirmed, with the last node's reason as its message.

    `may_have_acted` is true if any attempt had an unknown outcome, even if a later one was refused.
    """

    def __init__(self, message: str, exit_code: int, code: object = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.code = code
        self.may_have_acted = False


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
    from holdfast.connection.failures import unreachable_error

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
    return await send_to_cluster(http, urls, "POST", action, body, FAILOVER_CODES)


async def send_to_cluster(
    http: aiohttp.ClientSession,
    urls: Sequence[str],
    method: str,
    action: str,
    body: dict[str, Any] | None,
    failover_codes: Collection[str],
) -> dict[str, Any]:
    """Send a request to `/v1/cluster/<action>` on each node in turn and return the first successful response.

    The next node is tried after one of `failover_codes`, and all are retried while there is no leader. Raises
    `AdminRequestError` if no node succeeds.
    """
    retries, may_have_acted = round(LEADER_WAIT_SECONDS / RETRY_INTERVAL_SECONDS), False
    while True:
        try:
            return await _send_with_failover(http, urls, method, action, body, failover_codes)
        except AdminRequestError as refused:
            refused.may_have_acted = may_have_acted = may_have_acted or refused.may_have_acted
            if refused.code != Code.NO_LEADER or retries == 0:
                raise
        retries -= 1
        await asyncio.sleep(RETRY_INTERVAL_SECONDS)


async def _send_with_failover(
    http: aiohttp.ClientSession,
    urls: Sequence[str],
    method: str,
    action: str,
    body: dict[str, Any] | None,
    failover_codes: Collection[str],
) -> dict[str, Any]:
    import aiohttp

    from holdfast.connection.connect_errors import CONNECT_ERRORS

    message, exit_code = "no node of the cluster responded", exit_codes.UNREACHABLE
    code, may_have_acted, has_conflict = None, False, False
    for url in urls:
        target = f"{url}{wire.API_PREFIX}/cluster/{action}"
        try:
            async with http.request(method, target, json=body) as response:
                payload: dict[str, Any] = await response.json(content_type=None)
            if not isinstance(payload, dict):
                raise ValueError("not a JSON object")  # noqa: TRY004 - like invalid JSON
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            may_have_acted |= not isinstance(error, CONNECT_ERRORS)
            if code is None:
                message = f"no node of the cluster responded: {describe_request_error(url, error)}"
            continue
        if response.status == 200:
            return payload
        if code is not None and payload.get("code") == Code.NOT_FOUND:
            continue  # an older node lacks the route; the earlier node's reason is more useful
        code = payload.get("code")
        may_have_acted |= response.status >= 500 and code not in (Code.NO_LEADER, Code.OVERLOADED)
        # A node that is cut off or refused knows less than one that has stated a conflict.
        if not (has_conflict and code == Code.NO_LEADER):
            message = str(payload.get("detail", f"{url} returned HTTP {response.status}"))
            exit_code = exit_code_for_error(code)
        has_conflict |= code == Code.CONFLICT
        if code not in failover_codes:
            break
    failure = AdminRequestError(message, exit_code, code)
    failure.may_have_acted = may_have_acted
    raise failure


async def post_or_exit(endpoints: str, action: str, body: dict[str, Any] | None) -> dict[str, Any]:
    """Send an admin request and return the response body, or print the error and exit."""
    async with open_http_session(ADMIN_TIMEOUT_SECONDS) as http:
        try:
            return await post_to_cluster(http, parse_node_urls(endpoints), action, body)
        except AdminRequestError as refused:
            fail(str(refused), refused.exit_code)
