"""Calls of an operator's command to particular nodes: their addresses, an HTTP session with credentials, and the exit code for a
refusal."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Any, Final

from holdfast import wire
from holdfast.cli import exit_codes
from holdfast.cli.common import credentials, fail, refuse_store
from holdfast.wire import Code

if TYPE_CHECKING:
    from collections.abc import Sequence

    import aiohttp

TRY_ANOTHER: Final = frozenset({Code.NO_LEADER, Code.OVERLOADED, Code.CONFLICT})
"""Another node may answer otherwise: this one cannot reach the leader, or does not know the new node yet."""

ELECTION_SECONDS: Final = 4.0
"""So long an operator's request is repeated where no node knows a leader: that of a moment ago may have been removed."""
ASK_AGAIN_SECONDS: Final = 0.5


class Refused(Exception):
    """No node did what was asked. The text is the reason of the last one that was asked."""

    def __init__(self, sentence: str, exit_code: int, code: object = None) -> None:
        super().__init__(sentence)
        self.exit_code = exit_code
        self.code = code


def addresses(endpoints: str) -> tuple[str, ...]:
    """Base URLs, as every client reads them. Exits with a sentence for what is none."""
    from holdfast.connection.http import parse_endpoints

    refuse_store(endpoints)
    try:
        return parse_endpoints(endpoints)
    except ValueError as error:
        fail(f"--endpoints: {error}", exit_codes.USAGE)


def exit_code_of(code: object) -> int:
    """`code`: of a node's problem."""
    if code == Code.BAD_REQUEST:
        return exit_codes.USAGE
    return exit_codes.UNREACHABLE if code == Code.NO_LEADER else exit_codes.FAILED


def why_silent(url: str, error: Exception) -> str:
    """Why `url` gave no usable answer, and what to do if that is known. `error`: of aiohttp, or from reading the answer."""
    from holdfast.connection.connect_errors import UNREACHED, not_sent
    from holdfast.connection.requester import unreachable

    if isinstance(error, UNREACHED):
        return str(unreachable(not_sent(url, error)))
    if isinstance(error, ValueError):
        return f"{url} does not answer as a node does"
    return f"{url} broke off: {str(error) or 'it was silent for too long'}"


def session(timeout: aiohttp.ClientTimeout) -> aiohttp.ClientSession:
    """To be closed by the caller. Needs a running event loop, and the context of a command that has `endpoints_option`."""
    import aiohttp

    shown = credentials()
    headers = {} if shown.token is None else {"Authorization": f"Bearer {shown.token}"}
    # One address may stand for all nodes: a new connection reaches another one.
    connector = aiohttp.TCPConnector(ssl=True if shown.tls is None else shown.tls, force_close=True)
    return aiohttp.ClientSession(timeout=timeout, headers=headers, connector=connector)


async def ask_any(
    http: aiohttp.ClientSession, urls: Sequence[str], what: str, body: dict[str, Any] | None
) -> dict[str, Any]:
    """POST to `/v1/cluster/WHAT`; the answer of the first node that does it. Raises `Refused`."""
    for _ in range(round(ELECTION_SECONDS / ASK_AGAIN_SECONDS)):
        try:
            return await _ask_each(http, urls, what, body)
        except Refused as refused:
            if refused.code != Code.NO_LEADER:
                raise
        await asyncio.sleep(ASK_AGAIN_SECONDS)
    return await _ask_each(http, urls, what, body)


async def _ask_each(
    http: aiohttp.ClientSession, urls: Sequence[str], what: str, body: dict[str, Any] | None
) -> dict[str, Any]:
    import aiohttp

    sentence, exit_code = "no node of the cluster answered", exit_codes.UNREACHABLE
    code = None
    for url in urls:
        try:
            async with http.post(f"{url}{wire.API_PREFIX}/cluster/{what}", json=body) as response:
                answer: dict[str, Any] = await response.json(content_type=None)
        except (aiohttp.ClientError, TimeoutError, ValueError) as error:
            if code is None:
                sentence = f"no node of the cluster answered: {why_silent(url, error)}"
            continue
        if response.status == 200:
            return answer
        code = answer.get("code")
        sentence = str(answer.get("detail", f"{url} answered {response.status}"))
        exit_code = exit_code_of(code)
        if code not in TRY_ANOTHER:
            break
    raise Refused(sentence, exit_code, code)
