"""Sends requests to the cluster administration API, using the client's `Requester` for retries and failover.

Unlike a lock request, an admin request has no request id. Unless it is idempotent, it is never sent again after a try
that may have taken effect.
"""

from __future__ import annotations

import asyncio
import math
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.connection import (
    load_credentials,
    require_cluster_address,
    require_intended_endpoints,
)
from holdfast.cli.output import fail
from holdfast.errors import UnknownOutcome, Unreachable
from holdfast.monitoring.health import denials
from holdfast.protocol.decoding import decode_problem
from holdfast.stores.connection.credentials import build_authorization
from holdfast.stores.connection.endpoints import Endpoints, parse_endpoints
from holdfast.stores.connection.failures import (
    RetryableFailure,
    classify_outcome,
    unreachable_error,
)
from holdfast.stores.connection.retry import FailureKind, RetryPolicy
from holdfast.stores.connection.transport import NoResponse, NotSent, Response
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    import aiohttp

    from holdfast.protocol.requests import Request
    from holdfast.runtime.clock import Clock


_TLS_SETTINGS: Final = "--ca, --cert, HOLDFAST_CA_FILE and HOLDFAST_CERTIFICATE_FILE"
ADMIN_TIMEOUT_SECONDS: Final = 6.0
"""Timeout of an admin request; longer than a node waits for a leadership transfer or a quorum."""
PROBE_TIMEOUT_SECONDS: Final = 3.0
"""Timeout of the health check before each try. A healthy node responds in milliseconds."""

LEADER_WAIT_SECONDS: Final = 4.0
"""How long an admin request is retried while the cluster elects a leader."""
RETRY_INTERVAL_SECONDS: Final = 0.5
"""The longest backoff between two tries, so that a new leader is noticed soon."""

_RANK_BY_CODE: Final[dict[object, int]] = {
    None: -2,
    denials.TLS_FAILED.code: -1,
    Code.NOT_FOUND: -1,
    Code.CONFLICT: 1,
}
"""The priority of an error code when the nodes' errors differ: the highest is shown to the user. Other codes rank 0."""


class AdminRequestError(Exception):
    """No node confirmed an admin request. The message is the most informative error among all tries.

    `may_have_acted` is true if any try had an unknown outcome, even if a later one was refused.
    """

    def __init__(self, message: str, exit_code: int, code: object = None) -> None:
        super().__init__(message)
        self.exit_code = exit_code
        self.code = code
        self.may_have_acted = False

    def describe_outcome(self) -> str:
        """Return the error message, preceded by a warning if the failed request may still have taken effect."""
        if not self.may_have_acted:
            return str(self)
        return f"the outcome is unknown: the request may have taken effect, or may still do so. The last error was: {self}"


async def read_json_object(response: aiohttp.ClientResponse) -> dict[str, Any]:
    """Return the body of a response, or raise `ValueError` if it is not a JSON object."""
    payload = await response.json(content_type=None)
    if not isinstance(payload, dict):
        raise ValueError("not a JSON object")  # noqa: TRY004 - like invalid JSON
    return payload


class AdminRequest(msgspec.Struct, frozen=True):
    """A request to the cluster administration API.

    Attributes:
        method: The HTTP method.
        path: The path after `/v1`.
        body: The JSON body, if there is one.
        is_idempotent: Whether the request may be sent again after a try with an unknown outcome.
        failover_codes: The refusals after which the next node is asked, besides `no_leader` and `overloaded`. A node may
            report a conflict because it does not know a new member yet, and a node of the previous release may lack a new route.
    """

    method: str
    path: str
    body: dict[str, Any] | None = None
    is_idempotent: bool = False
    failover_codes: frozenset[str] = frozenset({Code.CONFLICT, Code.NOT_FOUND})


def parse_node_urls(endpoints: str) -> tuple[str, ...]:
    """Parse `--endpoints` into the nodes' base URLs, or exit with a usage error."""
    require_intended_endpoints(endpoints)
    require_cluster_address(endpoints)
    try:
        return parse_endpoints(endpoints, has_tls=load_credentials().tls is not None)
    except ValueError as error:
        fail(f"--endpoints: {error}", exit_codes.USAGE)


def require_tls_of_configured_nodes(endpoints: str) -> None:
    """Exit if the command has TLS settings, but `endpoints`, which it has taken from cluster.yml, have no TLS."""
    if load_credentials().tls is not None and endpoints.startswith("http://"):
        fail(
            "TLS is configured, but cluster.yml has no http_tls, so its nodes would get the token unencrypted. If proxies end "
            f"TLS, give their https:// addresses with --endpoints. If the cluster has no TLS, remove {_TLS_SETTINGS}",
            exit_codes.USAGE,
        )


def _describe_plain_node(url: str) -> str:
    """Explain why a command with TLS settings sends nothing to `url`, which the operator has not given as an endpoint."""
    return (
        f"TLS is configured, but cluster.yml or a response leads this command to {url}, which would get the token "
        "unencrypted. If the nodes have no http_tls, as behind a TLS proxy, run the command where nobody can read its traffic "
        f"to them, and remove {_TLS_SETTINGS}"
    )


def _exit_code_for_error(code: object) -> int:
    """Return the process exit code for an API error code."""
    if code == Code.BAD_REQUEST:
        return exit_codes.USAGE
    return exit_codes.UNREACHABLE if code == Code.NO_LEADER else exit_codes.FAILED


def classify_probe_failure(url: str, error: Exception) -> NotSent:
    """Convert the `error` of a read-only request, such as a health check, to `NotSent`, which marks a failure as safe to retry."""
    from holdfast.stores.connection import connect_errors

    if isinstance(error, connect_errors.CONNECT_ERRORS):
        return connect_errors.classify_connect_error(url, error)
    if connect_errors.is_closed_after_handshake(url, error):
        message = f"{url} closed the connection after the TLS handshake; it probably does not accept the client's certificate"
        return NotSent(message, is_tls_failure=True)
    return NotSent(describe_request_error(url, error))


def error_from_failure(failure: NotSent | NoResponse) -> AdminRequestError:
    """Build the error for a request that got no response."""
    reason = unreachable_error(failure) if isinstance(failure, NotSent) else failure
    if isinstance(failure, NotSent) and failure.is_tls_failure:
        denial = denials.TLS_FAILED
        return AdminRequestError(f"{reason}; {denial}", exit_codes.FAILED, denial.code)
    return AdminRequestError(f"no node of the cluster responded: {reason}", exit_codes.UNREACHABLE)


def describe_request_error(url: str, error: Exception) -> str:
    """Explain why a request to `url` got no usable response, with a remedy if one is known."""
    from holdfast.stores.connection.connect_errors import CONNECT_ERRORS, classify_connect_error

    if isinstance(error, CONNECT_ERRORS):
        return str(unreachable_error(classify_connect_error(url, error)))
    if isinstance(error, ValueError):
        return f"{url} returned an invalid response; check that it is a Holdfast node"
    return f"request to {url} was interrupted: {str(error) or 'timed out'}"


def open_http_session(seconds: float | None, **socket_timeouts: float) -> aiohttp.ClientSession:
    """Open an HTTP session that sends the current command's credentials. With TLS settings, `http://` ends the command.

    `seconds` limits each whole request, and `socket_timeouts` are passed to `aiohttp.ClientTimeout`.
    Requires a running event loop and a command with `endpoints_option`. The caller closes the session.
    """
    import aiohttp

    credentials = load_credentials()

    async def authorize(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> Any:
        # The URL may come from cluster.yml, from a node or from a redirect, so `parse_node_urls` has not seen it.
        if credentials.tls is not None and request.url.scheme != "https":
            fail(_describe_plain_node(str(request.url.origin())), exit_codes.USAGE)
        if "Authorization" in request.headers:  # a redirect to another host has none
            request.headers.update(build_authorization(credentials.token))
        return await send(request)

    # The address may be a load balancer, where a new connection can reach another node.
    connector = aiohttp.TCPConnector(ssl=credentials.tls or True, force_close=True)
    timeout = aiohttp.ClientTimeout(seconds, **socket_timeouts)
    headers = build_authorization(credentials.token)
    return aiohttp.ClientSession(
        timeout=timeout, headers=headers, connector=connector, middlewares=[authorize]
    )


async def send_to_cluster(
    http: aiohttp.ClientSession,
    urls: Sequence[str],
    request: AdminRequest,
    read: Callable[[aiohttp.ClientResponse], Awaitable[dict[str, Any]]] = read_json_object,
    on_failure: Callable[[str, str], None] = lambda url, reason: None,
) -> dict[str, Any]:
    """Send a request to the first of `urls` that can serve it, and wait for an election if there is one.

    Args:
        http: The session from `open_http_session`, whose timeout limits each try.
        urls: The nodes, in the order in which they are tried.
        request: The request.
        read: Reads a successful response. It may raise `NotSent` to have the next node asked.
        on_failure: Receives the URL and the reason of each try that fails.

    Returns:
        What `read` returned.

    Raises:
        AdminRequestError: No node confirmed the request.
    """
    from holdfast.runtime.clock import BootClock
    from holdfast.stores.connection.requester import Requester

    clock = BootClock()
    transport = _AdminTransport(http, urls, read, on_failure, clock)
    policy = RetryPolicy(backoff_max=RETRY_INTERVAL_SECONDS)
    # One command adds no load that a random first node or jitter would have to spread.
    requester = Requester(transport, Endpoints(urls, lambda: 0.0), clock, lambda: 0.0, policy)
    try:
        final = await requester.send_and_retry(request, give_up_at=math.inf, ended=transport.ended)
    except (Unreachable, UnknownOutcome) as error:
        transport.error.may_have_acted = isinstance(error, UnknownOutcome)
        raise transport.error from error
    if final.response.code is None:
        return dict(final.response.body)
    refusal = _error_from_response(final.response)
    refusal.may_have_acted = final.may_have_acted
    raise refusal


async def send_or_exit(
    endpoints: str, request: AdminRequest, *, unconfirmed_exit_code: int = exit_codes.UNREACHABLE
) -> dict[str, Any]:
    """Send a request that changes the cluster and return the response body, or print the error and exit.

    Exit with `unconfirmed_exit_code` if a node reports that it timed out waiting for the change to take effect.
    """
    async with open_http_session(ADMIN_TIMEOUT_SECONDS) as http:
        try:
            return await send_to_cluster(http, parse_node_urls(endpoints), request)
        except AdminRequestError as error:
            exit_code = exit_codes.UNREACHABLE if error.may_have_acted else error.exit_code
            is_unconfirmed = error.code == Code.UNKNOWN_OUTCOME
            fail(error.describe_outcome(), unconfirmed_exit_code if is_unconfirmed else exit_code)


class _AdminTransport:
    """Sends the HTTP tries of one admin request, and decides when to stop retrying.

    Attributes:
        error: The most informative failure so far.
        ended: A future that is completed when a further try would be unsafe or useless.
    """

    def __init__(
        self,
        http: aiohttp.ClientSession,
        urls: Sequence[str],
        read: Callable[[aiohttp.ClientResponse], Awaitable[dict[str, Any]]],
        on_failure: Callable[[str, str], None],
        clock: Clock,
    ) -> None:
        self._http = http
        self._on_failure = on_failure
        self._untried = set(urls)
        self._read = read
        self._clock = clock
        self._wait_for_leader_until = clock.now() + LEADER_WAIT_SECONDS
        self.error = AdminRequestError("no node of the cluster responded", exit_codes.UNREACHABLE)
        self.ended: asyncio.Future[str] = asyncio.get_running_loop().create_future()

    async def send_once(self, endpoint: str, request: Request, *, seconds: float) -> Response:
        """Send the request once. The HTTP session's timeout applies instead of `seconds`, because a backup takes minutes."""
        call = cast("AdminRequest", request)
        self._untried.discard(endpoint)
        try:
            await self._require_reachable(endpoint, needs_room=call.method != "GET")
            response = await self._exchange(endpoint, call)
        except (NotSent, NoResponse) as failure:
            self._on_failure(endpoint, str(failure))
            error = error_from_failure(failure)
            self._record_failure(call, error, may_have_acted=isinstance(failure, NoResponse))
            raise
        if response.code is not None:
            outcome = classify_outcome(response)
            is_unknown = (
                isinstance(outcome, RetryableFailure) and outcome.failure is FailureKind.UNKNOWN
            )
            error = _error_from_response(response)
            self._on_failure(endpoint, str(error))
            self._record_failure(call, error, may_have_acted=is_unknown)
            # An error without a code is not from a node.
            if not is_unknown and (error.code is None or error.code in call.failover_codes):
                raise NotSent(f"{endpoint} refused the request with {response.code}")
        return response

    async def aclose(self) -> None:
        """Do nothing: the caller owns the HTTP session."""

    def _record_failure(
        self, request: AdminRequest, error: AdminRequestError, *, may_have_acted: bool
    ) -> None:
        """Keep the most informative error. Stop retrying if that is unsafe, or if all nodes failed and no election is awaited."""
        is_unsafe = may_have_acted and not request.is_idempotent
        if is_unsafe or _RANK_BY_CODE.get(error.code, 0) >= _RANK_BY_CODE.get(self.error.code, 0):
            self.error = error
        awaits_leader = (
            self.error.code == Code.NO_LEADER and self._clock.now() < self._wait_for_leader_until
        )
        if is_unsafe or not (self._untried or awaits_leader):
            self.ended.set_result(str(self.error))

    async def _require_reachable(self, endpoint: str, *, needs_room: bool) -> None:
        """Raise `NotSent` unless the endpoint responds to a health check. A full node still serves some reads.

        A frozen node accepts connections and may execute a request later. Sending to it would make a retry on another node unsafe.
        """
        import aiohttp

        from holdfast.stores.connection import connect_errors

        timeout = aiohttp.ClientTimeout(PROBE_TIMEOUT_SECONDS)
        try:
            async with self._http.get(
                endpoint + wire.HEALTH_PATH, timeout=timeout, allow_redirects=False
            ) as reply:
                if needs_room:
                    connect_errors.require_room(endpoint, reply)
        except connect_errors.CONNECT_ERRORS as error:
            raise connect_errors.classify_connect_error(endpoint, error) from error
        except TimeoutError as error:
            raise NotSent(f"{endpoint} did not respond within {timeout.total:g} s") from error
        except (aiohttp.ClientError, ValueError) as error:
            raise classify_probe_failure(endpoint, error) from error

    async def _exchange(self, endpoint: str, request: AdminRequest) -> Response:
        import aiohttp

        from holdfast.stores.connection.connect_errors import CONNECT_ERRORS, classify_connect_error
        from holdfast.stores.connection.error_responses import response_from_http

        url, sent_at, status = endpoint + wire.API_PREFIX + request.path, self._clock.now(), 0
        try:
            async with self._http.request(request.method, url, json=request.body) as reply:
                status = reply.status
                body = await (self._read if status == HTTPStatus.OK else read_json_object)(reply)
        except CONNECT_ERRORS as error:
            raise classify_connect_error(endpoint, error) from error
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            # Whoever gave a 4xx status, such as another server at a wrong port, has not acted.
            failure = NotSent if 400 <= status < 500 else NoResponse
            raise failure(describe_request_error(endpoint, error)) from error
        return response_from_http(status, body, sent_at, endpoint)


def _error_from_response(response: Response) -> AdminRequestError:
    problem = decode_problem(response.body)
    message = problem.detail or f"{response.endpoint} returned HTTP {problem.status}"
    if problem.code == Code.UNAUTHENTICATED:
        message = f"{message} ({denials.UNAUTHENTICATED.remedy})"
    return AdminRequestError(message, _exit_code_for_error(problem.code), problem.code or None)
