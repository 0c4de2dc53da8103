"""Conversion of errors into `application/problem+json` HTTP responses.

Error bodies are JSON even for msgpack clients, so that proxies and people can read them.
"""

from __future__ import annotations

import contextlib
import traceback
from typing import TYPE_CHECKING, Any

import msgspec
import structlog
from aiohttp import web
from aiohttp.http_exceptions import LineTooLong

from holdfast import wire
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.node.types import AdminRefused

if TYPE_CHECKING:
    from collections.abc import Iterator

    from holdfast_coordinator.config import HttpLimits

_log = structlog.get_logger("holdfast.http")
_encode_json = msgspec.json.Encoder().encode


def build_error_response(problem: Problem) -> web.Response:
    """Build the HTTP error response for `problem`."""
    return web.Response(
        body=encode_error_body(problem), status=problem.status, headers=build_error_headers(problem)
    )


def encode_error_body(problem: Problem) -> bytes:
    """Encode `problem` as a JSON response body."""
    return _encode_json(problem.body())


def build_error_headers(problem: Problem) -> dict[str, str]:
    """Build the HTTP headers of an error response, including Retry-After where applicable."""
    retry_after_ms = problem.retry_after_ms
    headers = {"Content-Type": wire.MEDIA_PROBLEM, "Cache-Control": "no-store"}
    if retry_after_ms is not None:
        # Retry-After is in whole seconds; the body has the exact delay.
        headers["Retry-After"] = str(-(-retry_after_ms // 1000))
    if problem.headers is not None:
        headers.update(problem.headers)
    return headers


@contextlib.contextmanager
def translate_admin_refusal() -> Iterator[None]:
    """Re-raise the node's refusal of an administrative request as an API error."""
    codes = {
        "no_leader": Code.NO_LEADER,
        "conflict": Code.CONFLICT,
        "unknown": Code.UNKNOWN_OUTCOME,
    }
    try:
        yield
    except AdminRefused as refused:
        raise Problem(codes[refused.code], str(refused)) from None


def convert_http_exception(error: web.HTTPException) -> Problem:
    """Convert an aiohttp exception, such as an unknown path or an oversized body, to an API error."""
    if error.status == 405:
        allow = error.headers.get("Allow", "")
        return Problem(
            Code.METHOD_NOT_ALLOWED,
            f"HTTP method not allowed for this path; use {allow}",
            headers={"Allow": allow},
        )
    if error.status == 404:
        return Problem(Code.NOT_FOUND, "no such path; the endpoints are listed at /v1/openapi.yaml")
    if error.status == 413:
        return Problem(
            Code.TOO_LARGE,
            "the request body exceeds this node's size limit (body_bytes_max); send a smaller body",
            limit="body_bytes_max",
        )
    if 400 <= error.status < 500:
        return Problem(Code.BAD_REQUEST, error.reason or "the request is not valid")
    return build_internal_error()


def convert_parse_error(error: BaseException | None, limits: HttpLimits) -> Problem:
    """Convert a failure to parse the request line or headers to an API error.

    The parser's message is withheld because it quotes the request, which may contain a key or a credential.
    """
    if isinstance(error, LineTooLong):
        name, bound = "header_bytes_max", f"{limits.header_bytes_max} bytes in one line"
    elif "too many headers" in str(error).lower():
        name, bound = "headers_max", f"{limits.headers_max} lines"
    else:
        return Problem(Code.BAD_REQUEST, "this is not a valid HTTP/1.1 request")
    return Problem(
        Code.BAD_REQUEST,
        f"the request headers have more than {bound} ({name}); send fewer or shorter headers",
        limit=name,
    )


def build_internal_error() -> Problem:
    """Build a generic 500 error that reveals no details of the failure."""
    return Problem(
        Code.INTERNAL,
        "internal server error; whether the request took effect is unknown; see this node's log",
    )


def log_internal_error(error: BaseException | None, **where: Any) -> None:
    """Log the type and traceback of an unexpected exception, omitting its message, which may quote request data."""
    lines = traceback.format_tb(error.__traceback__) if error is not None else []
    _log.error("request_failed", error=type(error).__name__, traceback="".join(lines), **where)
