"""Assembly and startup of a node's aiohttp application.

Every failure becomes a problem response. The access log is disabled because query strings contain lock keys, which may
be personal data. Internal errors are logged with a traceback but without request data.
"""

from __future__ import annotations

import asyncio
import importlib.resources
import os
from http import HTTPStatus
from typing import TYPE_CHECKING, Final

from aiohttp import web

from holdfast import wire
from holdfast.protocol.problems import Problem
from holdfast.table import Limits
from holdfast.wire import Code
from holdfast_coordinator.config import HttpLimits, Rate
from holdfast_coordinator.console import ConsoleFiles
from holdfast_coordinator.http.auth.authentication import guard
from holdfast_coordinator.http.auth.rights import CALLS
from holdfast_coordinator.http.routes.backups import BackupCalls
from holdfast_coordinator.http.routes.calls import Calls
from holdfast_coordinator.http.routes.cluster import ClusterCalls
from holdfast_coordinator.http.routes.events import EventCalls
from holdfast_coordinator.http.routes.history import HistoryCalls
from holdfast_coordinator.http.routes.holds import ChangeCalls
from holdfast_coordinator.http.routes.locks import LockCalls
from holdfast_coordinator.http.routes.members import MemberCalls
from holdfast_coordinator.http.routes.overview import OverviewCalls
from holdfast_coordinator.http.server import connections, problem_responses
from holdfast_coordinator.http.server.chunked_response import Patience
from holdfast_coordinator.http.server.connections import Connection, Doors, Listener
from holdfast_coordinator.http.server.direct import CLIENT_CLOSED_STATUS, Direct, InProgress
from holdfast_coordinator.http.server.metrics import Metrics
from holdfast_coordinator.http.server.rate_limits import Rates, numbered
from holdfast_coordinator.http.stream.endpoint import StreamCalls
from holdfast_coordinator.http.stream.watchers import Watchers

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from aiohttp.typedefs import Handler, Middleware

    from holdfast_coordinator.access import Access
    from holdfast_coordinator.node.types import NodePort
    from holdfast_coordinator.server_certificates import ServerCertificate

SESSION_ID_BYTES: Final = 16
"""Random bytes in a session id: 128 bits rule out guessing and collisions."""

BACKLOG: Final = 1024
"""Size of the kernel's accept queue, large enough for the burst of connections after a failover."""

KEEPALIVE_SECONDS: Final = 75.0
"""Idle timeout of a connection, longer than the usual interval between lease renewals."""

SHUTDOWN_GRACE_SECONDS: Final = 1.0
"""Time that in-flight requests get to finish at shutdown; lock waiters retry on another node."""

_UNMATCHED: Final = "(none)"

METRICS: Final = web.AppKey("metrics", Metrics)
RATES: Final = web.AppKey("rates", Rates)
DIRECT: Final = web.AppKey("direct", Direct)


class HttpFailure(Exception):
    """Failure to bind the HTTP port, with a message meant for the operator."""


def new_session_id() -> str:
    """Generate a random, unguessable session id."""
    return os.urandom(SESSION_ID_BYTES).hex()


def openapi_document() -> bytes:
    """Read the packaged OpenAPI specification of the HTTP API."""
    return (
        importlib.resources.files("holdfast_coordinator.http").joinpath("openapi.yaml").read_bytes()
    )


def create_app(
    node: NodePort,
    *,
    machine_limits: Limits | None = None,
    http_limits: HttpLimits | None = None,
    rates: Sequence[Rate] = (),
    access: Access | None = None,
    metrics: Metrics | None = None,
    new_session: Callable[[], str] = new_session_id,
    patience: Patience = Patience(),  # noqa: B008 - frozen
    console: bool = True,
) -> web.Application:
    """Create the aiohttp application that serves the HTTP API for `node`.

    `machine_limits` must match the limits of the node's lock table. `console` enables the web console. Run the
    application with `handler_cancellation=True`, as `start_http` does, or the node will not notice when a waiting
    client disconnects.
    """
    limits = http_limits or HttpLimits()
    metrics = metrics or Metrics()
    metrics.watch(node)
    machine_limits = machine_limits or Limits()
    metrics.quota_labels = metrics.quota_labels or numbered(machine_limits.quotas, rates)
    calls = Calls(node, metrics, machine_limits, limits, new_session)
    watchers = Watchers(node)
    metrics.watch_watchers(lambda: watchers.count)
    in_progress = InProgress(limits.requests_in_flight_max)
    app = web.Application(
        middlewares=[_outermost(metrics, in_progress), guard(access)],
        client_max_size=limits.body_bytes_max,
    )
    app[METRICS] = metrics
    app[RATES] = limited = Rates(rates, metrics.now)
    app[DIRECT] = Direct(calls, access, limited, in_progress)
    streams = StreamCalls(calls, limited, watchers, patience)
    metrics.watch_streams(lambda: len(streams))
    for each in (
        ChangeCalls(calls),
        LockCalls(calls, limited),
        streams,
        HistoryCalls(calls, patience.slow_reader_seconds),
        EventCalls(calls, watchers, patience),
        ClusterCalls(calls, openapi_document()),
        MemberCalls(calls),
        BackupCalls(calls, patience.slow_reader_seconds),
        OverviewCalls(calls),
        *(
            (ConsoleFiles(lambda: [member.http for member in node.status().nodes]),)
            if console
            else ()
        ),
    ):
        app.add_routes(each.routes())
    _require_rights(app)

    async def stop_watching(app: web.Application) -> None:
        watchers.stop()
        await streams.stop()

    app.on_shutdown.append(stop_watching)
    return app


def _require_rights(app: web.Application) -> None:
    """Raise `RuntimeError` if a registered route has no access rule."""
    for route in app.router.routes():
        method = "GET" if route.method == "HEAD" else route.method
        if route.resource is None or f"{method} {route.resource.canonical}" not in CALLS:
            raise RuntimeError(
                f"{route!r} has no access rule; add one to rights.ROUTE_ACCESS_RULES"
            )


def _outermost(metrics: Metrics, in_progress: InProgress) -> Middleware:
    """Create the middleware that records metrics, limits concurrency and converts exceptions to error responses."""

    @web.middleware
    async def outermost(request: web.Request, handler: Handler) -> web.StreamResponse:
        started = metrics.now()
        status = CLIENT_CLOSED_STATUS
        in_progress.count += 1
        connection = request.protocol
        if isinstance(connection, Connection):
            connection.request_began()
        try:
            if in_progress.count > in_progress.count_max:
                raise Problem(
                    Code.OVERLOADED,
                    f"this node has too many requests in progress (limit {in_progress.count_max}); retry later or on another node",
                )
            response = await handler(request)
            status = response.status
        except Exception as error:
            if isinstance(error, ConnectionError) and _has_gone(request):
                raise
            if request.writer.output_size > 0:
                # The response has started, so an error body would corrupt it. Drop the connection instead.
                problem_responses.log_fault(error, route=_route(request), method=request.method)
                raise ConnectionError(
                    "cannot send an error: the response has already started"
                ) from error
            problem = _problem_of(error, request)
            metrics.count_rejected(problem.code.value, problem.limit)
            status = problem.status
            return problem_responses.response(problem)
        else:
            return response
        finally:
            in_progress.count -= 1
            if isinstance(connection, Connection):
                connection.request_ended(request.content)
            metrics.observe_request(
                _route(request), request.method, status, metrics.now() - started
            )

    return outermost


def _has_gone(request: web.Request) -> bool:
    return request.transport is None or request.transport.is_closing()


def _route(request: web.Request) -> str:
    resource = request.match_info.route.resource
    return _UNMATCHED if resource is None else resource.canonical


def _problem_of(error: Exception, request: web.Request) -> Problem:
    if isinstance(error, Problem):
        return error
    if isinstance(error, web.HTTPException):
        return problem_responses.of_http_exception(error)
    if isinstance(error, web.RequestPayloadError):
        return Problem(
            Code.BAD_REQUEST,
            "body: the transfer is malformed; check Content-Length and Transfer-Encoding",
            field="body",
        )
    problem_responses.log_fault(error, route=_route(request), method=request.method)
    return problem_responses.internal()


class _ProblemConnection(Connection):
    """An HTTP connection that sends a JSON error response even when the request cannot be parsed."""

    limits: HttpLimits
    metrics: Metrics

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = HTTPStatus.INTERNAL_SERVER_ERROR,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if request.writer.output_size > 0:
            raise ConnectionError("cannot send an error: the response has already started") from exc
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            problem_responses.log_fault(exc, route=_UNMATCHED, method="other")
            problem = problem_responses.internal()
        else:
            problem = problem_responses.of_unreadable_head(exc, self.limits)
        self.metrics.count_rejected(problem.code.value, problem.limit)
        response = problem_responses.response(problem)
        response.force_close()
        return response


class HttpServer:
    """A handle to a node's running HTTP server.

    Close the server before stopping the node, so that the node can still withdraw the cancelled waiters. The connection
    limiter, metrics and rate limiter are shared with the Redis port.
    """

    def __init__(
        self,
        runner: web.AppRunner,
        listener: Listener,
        doors: Doors,
        metrics: Metrics,
        rates: Rates,
        host: str,
        port: int,
    ) -> None:
        self._runner = runner
        self._listener = listener
        self.doors = doors
        self.metrics = metrics
        self.rates = rates
        self.host = host
        self.port = port

    async def close(self) -> None:
        """Stop listening, and cancel requests that outlast the shutdown grace period; safe to call twice."""
        self._listener.close()
        await self._runner.cleanup()


async def start_http(
    node: NodePort,
    host: str,
    port: int,
    *,
    machine_limits: Limits | None = None,
    http_limits: HttpLimits | None = None,
    rates: Sequence[Rate] = (),
    access: Access | None = None,
    metrics: Metrics | None = None,
    new_session: Callable[[], str] = new_session_id,
    patience: Patience = Patience(),  # noqa: B008 - frozen
    certificate: ServerCertificate | None = None,
    console: bool = True,
    shutdown_grace_seconds: float = SHUTDOWN_GRACE_SECONDS,
) -> HttpServer:
    """Start serving the HTTP API for `node` on `host` and `port`.

    Port 0 selects a free port, available as `HttpServer.port`. A `certificate` enables TLS.

    Raises:
        HttpListenError: The port is in use, or the address does not belong to this machine.
    """
    app = create_app(
        node,
        machine_limits=machine_limits,
        http_limits=http_limits,
        rates=rates,
        access=access,
        metrics=metrics,
        new_session=new_session,
        patience=patience,
        console=console,
    )
    runner = web.AppRunner(
        app,
        access_log=None,
        handler_cancellation=True,
        shutdown_timeout=shutdown_grace_seconds,
    )
    await runner.setup()
    server = runner.server
    if server is None:
        raise RuntimeError("internal error: aiohttp's runner has no server after setup")
    loop = asyncio.get_running_loop()
    limits, counts = http_limits or HttpLimits(), app[METRICS]
    doors = Doors(
        limits.connections_max, limits.connections_per_peer_max, counts.count_connection_ended
    )
    counts.watch_connections(lambda: doors.count)
    direct = app[DIRECT] if connections.can_answer_directly() else None

    def connection() -> Connection:
        made = _ProblemConnection(
            server,
            loop=loop,
            access_log=None,  # type: ignore[arg-type]  # documented: None turns it off
            keepalive_timeout=KEEPALIVE_SECONDS,
            max_line_size=limits.header_bytes_max,
            max_field_size=limits.header_bytes_max,
            max_headers=limits.headers_max,
            auto_decompress=False,
        )
        made.head_seconds_max = limits.head_read_ms_max / wire.MS_PER_SECOND
        made.limits, made.metrics, made.direct = limits, counts, direct
        return made

    listener = Listener(doors, connection, certificate)
    try:
        await listener.open(host, port, BACKLOG)
    except OSError as error:
        await runner.cleanup()
        reason = error.strerror or str(error)
        raise HttpFailure(f"cannot listen for HTTP on {host}:{port}: {reason}") from error
    return HttpServer(runner, listener, doors, counts, app[RATES], host, listener.port)
