"""Connections to a Redis, with every version of redis-py from 5.2 on, and what an error of the server means for a script.

Rules:
* The retries of the library are switched off. The client decides what may be retried, under the request id.
* A connection with any error is closed: a response may still arrive on it, and another server may have taken over.
* An error is definite only if Redis finds it before a script, or at its first write (`CAUSES` lists these). Any other error may
  come after a write, so the effect of the script is unknown.
It knows no locks.
"""

from __future__ import annotations

import re
import ssl
from typing import TYPE_CHECKING, Any, Final

from redis import exceptions
from redis.asyncio import ConnectionPool
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from holdfast.connection.attempts import NotSent

if TYPE_CHECKING:
    from collections.abc import Mapping

CONNECT_SECONDS: Final = 2.0
ANSWER_SECONDS: Final = 5.0
"""A script takes microseconds; a server that is silent for so long is frozen or cut off."""
CONNECTIONS_MAX: Final = 64
"""Per client. A script has its connection for one round trip; more at once would only stand in line inside the server."""

CAUSES: Final[Mapping[str, str]] = {
    # Found at a script's first write, and at no later one: `scriptVerifyWriteCommandAllow` and `scriptVerifyOOM` of Redis 7 and
    # later; before that the role, the disk and the memory are judged once for a script.
    "READONLY": "it is a read-only replica; the address must lead to the primary",
    "OOM": "it is out of memory; free some, or raise maxmemory",
    "NOREPLICAS": "it has fewer replicas than min-replicas-to-write demands",
    "MISCONF": "it cannot save to its disk",
    # Found before a command of any kind is run (`processCommand`).
    "LOADING": "it is still loading its data",
    "BUSY": "a script of another client keeps it busy (SCRIPT KILL ends that)",
    "MASTERDOWN": "it is a replica that has lost its primary",
    # Found when the node looks for the slot of the keys, before the script runs.
    "CLUSTERDOWN": "its cluster is down",
    "TRYAGAIN": "its cluster is moving these keys",
    "MOVED": "another node of its cluster has these keys; the address must lead to that one",
    "ASK": "its cluster is moving these keys",
    "CROSSSLOT": "it does not take the keys of one hash tag for one slot",
}
"""What a server says instead of doing anything -> why, and what to do."""
NO_CREDENTIAL: Final = frozenset({"NOAUTH", "WRONGPASS"})
NO_RIGHT: Final = "NOPERM"
REFUSED: Final = "ERR"
"""Whatever else a server may say of a script's first write."""

_CODE: Final = re.compile(r"\b(" + "|".join((*CAUSES, *sorted(NO_CREDENTIAL), NO_RIGHT)) + r")\b")
_NO_RIGHT: Final = re.compile(r"\bACL\b|user executing the script")
_CODES_BY_TYPE: Final[Mapping[type[exceptions.RedisError], str]] = {
    exceptions.ReadOnlyError: "READONLY",
    exceptions.OutOfMemoryError: "OOM",
    exceptions.BusyLoadingError: "LOADING",
    exceptions.MasterDownError: "MASTERDOWN",
    exceptions.ClusterDownError: "CLUSTERDOWN",
    exceptions.TryAgainError: "TRYAGAIN",
    exceptions.MovedError: "MOVED",
    exceptions.AskError: "ASK",
    exceptions.ClusterCrossSlotError: "CROSSSLOT",
    exceptions.AuthenticationError: "WRONGPASS",
    exceptions.AuthenticationWrongNumberOfArgsError: "WRONGPASS",
    exceptions.NoPermissionError: "NOPERM",
}
"""The library takes the code off the message where it has a type of its own, and has more of them from version to version."""


class TurnedDown(Exception):
    """The server did nothing, and said why. `code`: of `CAUSES`, or of a credential."""

    def __init__(self, code: str, told: str) -> None:
        super().__init__(told)
        self.code = code
        self.told = told


def pool_of(url: str) -> ConnectionPool:
    """Connects to nothing yet. What the address says of a setting counts."""
    settings: dict[str, Any] = {}
    if url.startswith("rediss:"):
        # Before 6.0 the library checks the host name only on request, and cannot without a certificate.
        settings["ssl_check_hostname"] = "ssl_cert_reqs=none" not in url.lower()
    pool: ConnectionPool = ConnectionPool.from_url(
        url,
        max_connections=CONNECTIONS_MAX,
        socket_connect_timeout=CONNECT_SECONDS,
        socket_timeout=ANSWER_SECONDS,
        retry=Retry(NoBackoff(), 0),
        decode_responses=True,
        **settings,
    )
    return pool


async def connected(pool: ConnectionPool) -> Any:
    """A connection that is ready; `pool.release` takes it back. Raises `TurnedDown`, and what the library raises.

    In these two steps, which all versions share: `get_connection` wants a command before 5.3, and warns of one from then on. It
    also leaves a connection that was cancelled while it logged in to the next caller, as if it were ready.
    """
    connection = pool.get_available_connection()  # type: ignore[no-untyped-call]
    try:
        await pool.ensure_connection(connection)
    except BaseException as error:
        await connection.disconnect(nowait=True)
        await pool.release(connection)
        if isinstance(error, exceptions.RedisError) and (code := _code_of(error)):
            raise TurnedDown(code, str(error)) from error
        raise
    return connection


def not_reached(shown: str, error: Exception) -> NotSent:
    """No connection came about. A certificate that is not accepted will not be in a moment, either."""
    causes: list[BaseException] = [error]
    while (behind := causes[-1].__cause__ or causes[-1].__context__) is not None:
        causes.append(behind)
    is_lasting = any(isinstance(each, ssl.SSLCertVerificationError) for each in causes)
    return NotSent(f"{shown} cannot be reached: {error}", is_lasting=is_lasting)


def turned_down(error: exceptions.RedisError) -> TurnedDown | None:
    """What an error that answers a script means; None: it may have come after a write."""
    if "user_script" in str(error) or "script:" in str(error):
        return None
    code = _code_of(error)
    return None if code is None else TurnedDown(code, str(error))


def at_first_write(told: str) -> TurnedDown:
    """What a script was told at its first write. Nothing was done, whatever it is."""
    found = _CODE.search(told)
    if found is None:
        return TurnedDown(NO_RIGHT if _NO_RIGHT.search(told) else REFUSED, told.strip())
    return TurnedDown(
        found[1], told[found.start() :].strip()
    )  # before it stands a line number of the script


def _code_of(error: exceptions.RedisError) -> str | None:
    for kind in type(error).__mro__:
        if kind in _CODES_BY_TYPE:
            return _CODES_BY_TYPE[kind]
    found = _CODE.match(str(error))
    return None if found is None else found[1]
