"""Authentication of HTTP requests by bearer token or client certificate.

Credentials are never stored, logged or described in errors. A bearer token takes precedence: an invalid token is
rejected even if the certificate is valid. Cross-origin browser requests are always rejected.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec
from aiohttp import hdrs, web

from holdfast.protocol.bearer import BEARER_BYTES_MAX
from holdfast.protocol.problems import Problem
from holdfast.wire import Code
from holdfast_coordinator.access import (
    UNRESTRICTED_IDENTITY,
    AccessRules,
    Identity,
    IdentityRegistry,
)
from holdfast_coordinator.config.certificates import subject_alt_names
from holdfast_coordinator.http.auth import rights

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from aiohttp.typedefs import Handler, Middleware

    from holdfast_coordinator.http.auth.audit import AuditLog

    BodyReader = Callable[[web.Request, Callable[..., "_NamedKeys"]], Awaitable["_NamedKeys"]]

AUDIT_REQUEST_KEY: Final = web.RequestKey("audit", dict[str, Any])
IDENTITY_REQUEST_KEY: Final = web.RequestKey("identity", Identity)
_BEARER_PREFIX: Final = "bearer "
_RELOAD_CALL: Final = "POST /v1/cluster/reload"
_STREAM_CALL: Final = "GET /v1/stream"


class _NamedKeys(msgspec.Struct, frozen=True):
    """The request fields that can contain lock keys or a key prefix, on any route."""

    key: str | None = None
    keys: list[str] | None = None
    prefix: str | None = None


def get_identity(request: web.Request) -> Identity:
    """Return the authenticated identity that made the request."""
    return request[IDENTITY_REQUEST_KEY]


def get_audit_fields(request: web.Request) -> dict[str, Any]:
    """Return the mutable fields of an audited request's audit log line."""
    return request[AUDIT_REQUEST_KEY]


def get_route_name(request: web.Request) -> str | None:
    """Return the request's route as "METHOD /path", or None if no route matched."""
    resource = request.match_info.route.resource
    if resource is None:
        return None
    method = "GET" if request.method == hdrs.METH_HEAD else request.method
    return f"{method} {resource.canonical}"


def create_auth_middleware(
    access: AccessRules, audit: AuditLog, read_body: BodyReader
) -> Middleware:
    """Create the middleware that authenticates, authorizes and audits each request, and ends it if its rights are revoked."""
    in_progress: dict[int, web.Request] = {}  # by id, because a request is not hashable
    access.on_replaced(
        lambda registry: _abort_outdated_requests(registry, list(in_progress.values()))
    )

    @web.middleware
    async def check_access(request: web.Request, handler: Handler) -> web.StreamResponse:
        call = get_route_name(request)
        if call is None:
            return await handler(request)
        reject_cross_origin(request.headers)
        identity = authenticate_request(access.registry, request, call)
        request[IDENTITY_REQUEST_KEY] = identity
        rule = rights.ROUTE_ACCESS_RULES.get(call)
        in_progress[id(request)] = request
        try:
            if rule is not None and rule.audited:
                with audit.record_call(identity, call, is_batch=rule.is_batch) as fields:
                    request[AUDIT_REQUEST_KEY] = fields
                    await _authorize_route(identity, call, request, read_body)
                    return await handler(request)
            await _authorize_route(identity, call, request, read_body)
            return await handler(request)
        finally:
            del in_progress[id(request)]

    return check_access


async def _authorize_route(
    identity: Identity, call: str, request: web.Request, read_body: BodyReader
) -> None:
    """Raise a 403 `Problem` if `identity` may not use the route `call`. The body is read only to quote its key in the error."""
    try:
        rights.authorize(identity, call)
    except Problem:
        rule = rights.ROUTE_ACCESS_RULES.get(call)
        if rule is None or rule.right is None or rule.scope is rights.AccessScope.ALL:
            raise
        named = await _read_named_keys(request, read_body)
        if key := named.key or next(iter(named.keys or ()), None):
            keys = f"the key {rights.quote_key(key)}"
        elif named.prefix:
            keys = rights.describe_prefix(named.prefix)
        else:
            raise
        raise rights.build_forbidden_error(identity, rule.right, keys) from None


async def _read_named_keys(request: web.Request, read_body: BodyReader) -> _NamedKeys:
    """Return the lock keys in `request`. Return no keys for a malformed request, so that a parse error does not hide a 403."""
    if request.method != hdrs.METH_POST:
        return _NamedKeys(request.query.get("key"), prefix=request.query.get("prefix"))
    try:
        return await read_body(request, _decode_named_keys)
    except Problem, web.HTTPException, msgspec.MsgspecError, ValueError, RecursionError:
        return _NamedKeys()


def _decode_named_keys(data: bytes, *, msgpack: bool) -> _NamedKeys:
    if msgpack:
        return msgspec.msgpack.decode(data, type=_NamedKeys)
    return msgspec.json.decode(data, type=_NamedKeys)


def _abort_outdated_requests(registry: IdentityRegistry, requests: list[web.Request]) -> None:
    """Abort the connection of every request whose credential has lost a right; its outcome is then unknown to the client.

    A WebSocket is aborted if it gains a right too, because it keeps its identity. Its client reconnects and retries.
    """
    for request in requests:
        call = get_route_name(request) or ""
        if call == _RELOAD_CALL or request.transport is None:
            continue  # an administrator who replaces their own credential must learn the outcome
        before = get_identity(request)
        try:
            now = authenticate_request(registry, request, call)
            is_valid = now == before if call == _STREAM_CALL else now.covers(before)
        except Problem:
            is_valid = False
        if not is_valid:
            request.transport.abort()


def authenticate_request(
    access: IdentityRegistry | None, request: web.Request, call: str
) -> Identity:
    """Return the identity behind a request's credentials, or the anonymous identity for a public route.

    Raises:
        Problem: The credentials are missing or unknown (401).
    """
    rule = rights.ROUTE_ACCESS_RULES.get(call)
    if access is None or (rule is not None and rule.scope is rights.AccessScope.NOBODY):
        return UNRESTRICTED_IDENTITY
    if access.metrics_open and call == "GET /metrics":
        return UNRESTRICTED_IDENTITY
    authorization = request.headers.getall(hdrs.AUTHORIZATION, [])
    transport = request.transport
    certificate = None if transport is None else transport.get_extra_info("peercert")
    identity = find_identity(access, authorization, certificate)
    if identity is None:
        raise build_unauthenticated_error()
    return identity


def find_identity(
    access: IdentityRegistry, authorization: list[str], certificate: Mapping[str, Any] | None
) -> Identity | None:
    """Look up the identity for an Authorization header or a verified client certificate, or return None."""
    if authorization:
        value = authorization[0]
        if len(authorization) > 1 or value[: len(_BEARER_PREFIX)].lower() != _BEARER_PREFIX:
            return None
        token = value[len(_BEARER_PREFIX) :].strip()
        token_bytes = token.encode("utf-8", "surrogateescape")
        if not token_bytes or len(token_bytes) > BEARER_BYTES_MAX:
            return None
        return access.identify_by_token(token_bytes)
    if certificate:
        entries = certificate.get("subjectAltName", ())
        uris = [value for kind, value in entries if kind == "URI"]
        return access.identify_by_certificate([*subject_alt_names(certificate), *uris])
    return None


def reject_cross_origin(headers: Mapping[str, str]) -> None:
    """Reject a browser request from another origin with status 403, to prevent cross-site request forgery.

    Time 0: an operator's browser, on a node's machine or with a client certificate, opens another site. Time 1: that
    site posts a force-release. The site cannot read the response, but the lock would be gone.
    """
    origin = headers.get(hdrs.ORIGIN)
    if origin is not None and origin.partition("://")[2] != headers.get(hdrs.HOST):
        detail = (
            f"permission denied: a page of another origin, {rights.quote_key(origin)}, may not call this node; "
            "open the console at the node's own address, and let a proxy pass the Host header on"
        )
        raise Problem(Code.FORBIDDEN, detail)


def build_unauthenticated_error() -> Problem:
    """Build the 401 error, whose fixed text reveals nothing about the credential."""
    detail = (
        "missing or unknown credential; send Authorization: Bearer <token> or a client certificate"
    )
    return Problem(
        Code.UNAUTHENTICATED, detail, headers={"WWW-Authenticate": 'Bearer realm="holdfast"'}
    )
