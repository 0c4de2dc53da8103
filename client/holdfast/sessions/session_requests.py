"""The requests about one session. Each may be sent again: it names the session, and a request id or a token."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.connection.http import Lane, Request
from holdfast.options import DEFAULTS
from holdfast.results.locks import MS_PER_SECOND

if TYPE_CHECKING:
    import asyncio

    from holdfast.connection.attempts import Unanswered
    from holdfast.connection.http import Answer
    from holdfast.connection.requester import Requester
    from holdfast.options import LockOptions
    from holdfast.sessions.lease import RequestIds
    from holdfast.table.operations import ReleaseOutcome

log: logging.Logger = logging.getLogger("holdfast")

_SESSIONS: Final = f"{wire.API_PREFIX}/sessions"
_LOCKS: Final = f"{wire.API_PREFIX}/locks"


def open_session(session: str, ttl: float, owner: str | None) -> Request:
    """`session`: chosen by the client. `ttl`: seconds."""
    body: dict[str, Any] = {"ttl_ms": round(ttl * MS_PER_SECOND), "session": session}
    if owner is not None:
        body["owner"] = owner
    return Request("POST", _SESSIONS, body, lane=Lane.RENEW)


def renew(session: str) -> Request:
    """Start its lease anew."""
    return Request("POST", f"{_SESSIONS}/renew", {"session": session}, lane=Lane.RENEW)


def close(session: str) -> Request:
    """End it, and release what it holds."""
    return Request("POST", f"{_SESSIONS}/close", {"session": session}, lane=Lane.RENEW)


def acquire(
    session: str,
    ids: RequestIds,
    request_id: int,
    keys: tuple[str, ...],
    context: str | None,
    options: LockOptions,
    wait_ms: int,
) -> Request:
    """It also acknowledges the outcomes of earlier requests. `wait_ms` is last, because each repetition has another one."""
    body: dict[str, Any] = {"session": session, "request_id": request_id, "wait_ms": wait_ms}
    if options is not DEFAULTS:
        body |= options.body()
    if len(keys) == 1:
        body["key"] = keys[0]
    else:
        body["keys"] = list(keys)
    if (settled := ids.settled) > 0:
        body["settled"] = settled
    if context is not None:
        body["context"] = context
    return Request("POST", f"{_LOCKS}/acquire", body, Lane.ACQUIRE)


def release(session: str, token: int, outcome: ReleaseOutcome | None = None) -> Request:
    """End one hold."""
    body: dict[str, Any] = {"token": token, "session": session}
    if outcome is not None:
        body["outcome"] = outcome
    return Request("POST", f"{_LOCKS}/release", body)


async def ask_with_fallback(
    requester: Requester,
    request: Request,
    give_up_at: float,
    ended: asyncio.Future[str] | None = None,
    first: Answer | Unanswered | None = None,
) -> Answer:
    """Send a request. If a cluster below format level 5 refuses the outcome of a release, free the lock without it."""
    answer = (await requester.ask(request, give_up_at=give_up_at, ended=ended, first=first)).answer
    body = request.body or {}
    if "outcome" not in body or answer.body.get("code") not in (
        wire.Code.BAD_REQUEST,
        wire.Code.CONFLICT,
    ):
        return answer
    log.log(
        logging.WARNING if body["outcome"] == "unclean" else logging.INFO,
        "token %d is released as a clean end, because the cluster cannot record failed holds; upgrade all nodes",
        body["token"],
    )
    plain = release(body["session"], body["token"])
    return (await requester.ask(plain, give_up_at=give_up_at, ended=ended)).answer


def complete(
    session: str, token: int, result: str, retain_ms: int, keys: list[str] | None
) -> Request:
    """Build the request that completes `keys`, or all keys, of a hold."""
    body = {"session": session, "token": token, "result": result, "retain_ms": retain_ms}
    return Request("POST", f"{_LOCKS}/complete", body if keys is None else {**body, "keys": keys})


def checkpoint(session: str, token: int, value: str, number: int) -> Request:
    """Build the request that stores a checkpoint."""
    body = {"session": session, "token": token, "value": value, "number": number}
    return Request("POST", f"{_LOCKS}/checkpoint", body)


def cancel(session: str, request_id: int) -> Request:
    """Withdraw an acquire: its waiter, or the hold that it got."""
    return Request("POST", f"{_LOCKS}/cancel", {"session": session, "request_id": request_id})
