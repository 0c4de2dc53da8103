"""Problems as HTTP responses, and the problems that only HTTP and the operator's calls have.

Rule: always JSON, also for callers that use msgpack, because proxies and people have to read it.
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
_encode = msgspec.json.Encoder().encode


def response(problem: Problem) -> web.Response:
    return web.Response(body=body_of(problem), status=problem.status, headers=headers_of(problem))


def body_of(problem: Problem) -> bytes:
    return _encode(problem.body())


def headers_of(problem: Problem) -> dict[str, str]:
    """Beside those that every response has."""
    retry_after_ms = problem.retry_after_ms
    headers = {"Content-Type": wire.MEDIA_PROBLEM, "Cache-Control": "no-store"}
    if retry_after_ms is not None:
        # The header knows whole seconds only; the member is the precise one.
        headers["Retry-After"] = str(-(-retry_after_ms // 1000))
    if problem.headers is not None:
        headers.update(problem.headers)
    return headers


@contextlib.contextmanager
def translate_admin_refusal() -> Iterator[None]:
    """What an operator asked for and did not get."""
    codes = {
        "no_leader": Code.NO_LEADER,
        "conflict": Code.CONFLICT,
        "unknown": Code.UNKNOWN_OUTCOME,
    }
    try:
        yield
    except AdminRefused as refused:
        raise Problem(codes[refused.code], str(refused)) from None


def of_http_exception(error: web.HTTPException) -> Problem:
    """What aiohttp itself refuses: no such path, wrong method, too large a body."""
    if error.status == 405:
        allow = error.headers.get("Allow", "")
        return Problem(
            Code.METHOD_NOT_ALLOWED, f"this path takes {allow}", headers={"Allow": allow}
        )
    if error.status == 404:
        return Problem(Code.NOT_FOUND, "no such path; the calls are listed at /v1/openapi.yaml")
    if error.status == 413:
        return Problem(
            Code.TOO_LARGE, "the body is larger than this node accepts", limit="body_bytes_max"
        )
    if 400 <= error.status < 500:
        return Problem(Code.BAD_REQUEST, error.reason or "the request is not valid")
    return internal()


def of_unreadable_head(error: BaseException | None, limits: HttpLimits) -> Problem:
    """What the parser could not read, or would not because it is beyond a limit. Nothing of its message is repeated: it quotes the
    line, and that may hold a key or a credential."""
    if isinstance(error, LineTooLong):
        name, bound = "header_bytes_max", f"{limits.header_bytes_max} bytes in one line"
    elif "too many headers" in str(error).lower():
        name, bound = "headers_max", f"{limits.headers_max} lines"
    else:
        return Problem(Code.BAD_REQUEST, "this is not a valid HTTP/1.1 request")
    return Problem(
        Code.BAD_REQUEST, f"the head of the request has more than {bound} ({name})", limit=name
    )


def internal() -> Problem:
    """Says nothing of what went wrong: that is in the log, and is nobody else's business."""
    return Problem(
        Code.INTERNAL,
        "an unexpected fault, logged by this node; whether the request took effect is unknown",
    )


def log_fault(error: BaseException | None, **where: Any) -> None:
    # An exception's text may quote what the caller sent; its type and the lines that it passed do not.
    lines = traceback.format_tb(error.__traceback__) if error is not None else []
    _log.error("request_failed", error=type(error).__name__, traceback="".join(lines), **where)
